// Live values, the live tail, local times, keys and copying. Pages work without this script, except that nothing is
// live and all times are UTC.
"use strict";
(() => {
  const root = document.body.dataset.root;
  const live = document.querySelector("button.live");
  const PAUSE = 2000;
  // A live tail that is behind asks again after this pause. It keeps this many rows.
  const PAUSE_BEHIND = 200;
  const TAIL_ROWS = 500;
  const tail = document.querySelector("[data-tail]");
  let isPaused = false;

  const padded = (number, digits = 2) => String(number).padStart(digits, "0");
  const dayOf = (at) => `${padded(at.getFullYear(), 4)}-${padded(at.getMonth() + 1)}-${padded(at.getDate())}`;
  const zones = new Intl.DateTimeFormat("en", { timeZoneName: "short" });

  // Each time names its own zone, which changes with daylight saving time.
  function localize(page) {
    for (const time of page.querySelectorAll("time[datetime]")) {
      const at = new Date(time.dateTime);
      if (Number.isNaN(at.getTime())) continue;
      const day = dayOf(at) === dayOf(new Date()) ? "" : `${dayOf(at)} `;
      const clock = [at.getHours(), at.getMinutes(), at.getSeconds()].map((part) => padded(part)).join(":");
      const zone = zones.formatToParts(at).find((part) => part.type === "timeZoneName").value;
      time.textContent = `${day}${clock}.${padded(at.getMilliseconds(), 3)} ${zone}`;
      time.title = time.dateTime;
    }
  }
  localize(document);

  // Who reads local times types local times. With its offset, a link means the same to everybody.
  function zoned(text) {
    const typed = /^(\d{4}-\d\d-\d\d)?(?:(?:^|[T ])(\d\d:\d\d(?::\d\d(?:\.\d+)?)?))?$/.exec(text.trim());
    if (!typed?.[0]) return text;
    const local = `${typed[1] ?? dayOf(new Date())}T${typed[2] ?? "00:00"}`;
    const east = -new Date(local).getTimezoneOffset();
    if (Number.isNaN(east)) return text;
    const minutes = Math.round(Math.abs(east));
    return `${local}${east < 0 ? "-" : "+"}${padded(Math.floor(minutes / 60))}:${padded(minutes % 60)}`;
  }
  document.getElementById("search")?.addEventListener("formdata", ({ formData }) => {
    for (const name of ["from", "until"]) formData.set(name, zoned(formData.get(name)));
    formData.set("q", formData.get("q").trim().replace(/(?<=^\S+\s+)\d\d:\d\d(:\d\d(\.\d+)?)?$/, (time) => zoned(time)));
    for (const [name, value] of [...formData]) if (value === "") formData.delete(name);
  });

  // A chosen text or a list that is filtered at the moment must not change under the reader.
  const isBusy = () =>
    document.hidden || isPaused || !getSelection().isCollapsed || document.querySelector(".htmx-request");

  const keysOf = (element) =>
    [...element.querySelectorAll("[data-live]")].map((inner) => inner.dataset.live).join("\n");

  // Takes over the values of a newer page. Elements that hold others are replaced only if these differ.
  function update(fresh) {
    for (const element of document.querySelectorAll("[data-live]")) {
      const now = [...fresh.querySelectorAll("[data-live]")].find((one) => one.dataset.live === element.dataset.live);
      if (!element.isConnected || !now || now.innerHTML === element.innerHTML) continue;
      const inner = keysOf(now);
      if (inner !== "" && inner === keysOf(element)) continue;
      element.replaceChildren(...[...now.childNodes].map((node) => document.importNode(node, true)));
      element.className = now.className;
    }
    if (tail) follow(fresh);
    else document.querySelectorAll("table[id]").forEach((table) => updateTable(table, fresh));
    for (const chart of document.querySelectorAll("[data-chart]")) {
      const now = fresh.getElementById(chart.id);
      if (now && now.dataset.chart !== chart.dataset.chart) {
        chart.dataset.chart = now.dataset.chart;
        chart.setAttribute("aria-label", now.getAttribute("aria-label"));
      }
    }
    document.dispatchEvent(new Event("charts"));
    document.title = fresh.title;
  }

  // Puts the messages of the tail's next page on top. Its place moves only with them, so none is lost or shown twice.
  function follow(fresh) {
    const next = fresh.querySelector("[data-tail]");
    if (!next) return;
    tail.dataset.tail = next.dataset.tail;
    const [rows, arrived] = [document, fresh].map((page) => page.querySelector("#found tbody"));
    if (!arrived) return;
    if (!rows) return document.getElementById("found").replaceWith(fresh.getElementById("found"));
    rows.prepend(...arrived.rows);
    while (rows.rows.length > TAIL_ROWS) rows.deleteRow(-1);
  }

  // Rows keep their places: only their cells change. If another order is right by now, a link offers it.
  function updateTable(table, fresh) {
    const at = [...document.querySelectorAll(`table#${table.id}`)].indexOf(table);
    const now = fresh.querySelectorAll(`table#${table.id}`)[at];
    if (!now) return;
    const rows = (of) => [...of.querySelectorAll("tr[data-row]")];
    const byKey = new Map(rows(now).map((row) => [row.dataset.row, row]));
    for (const row of rows(table)) {
      const other = byKey.get(row.dataset.row);
      if (!other) continue;
      [...row.cells].forEach((cell, number) => {
        const next = other.cells[number];
        if (next && next.innerHTML !== cell.innerHTML) {
          cell.replaceChildren(...[...next.childNodes].map((node) => document.importNode(node, true)));
        }
        if (next) cell.className = next.className;
      });
    }
    if (table.hasAttribute("data-new")) return offerNew(table, rows(now), new Set(rows(table).map((row) => row.dataset.row)));
    const order = (of) => rows(of).map((row) => row.dataset.row).join("\n");
    const hint = table.nextElementSibling;
    const hasHint = hint && hint.classList.contains("sort-again");
    if (order(now) === order(table)) {
      if (hasHint) hint.remove();
    } else if (!hasHint) {
      const link = document.createElement("a");
      link.href = location.href;
      link.textContent = "The order has changed. Sort again";
      const line = document.createElement("p");
      line.className = "sort-again";
      line.append(link);
      table.after(line);
    }
  }

  // New messages do not push away the ones that somebody reads: a line says how many there are.
  function offerNew(table, fresh, known) {
    const count = fresh.filter((row) => !known.has(row.dataset.row)).length;
    const hint = table.previousElementSibling;
    if (count === 0) return;
    const text = count === fresh.length ? `More than ${count} new` : `${count} new`;
    if (hint?.classList.contains("sort-again")) {
      hint.firstChild.textContent = text;
      return;
    }
    const line = document.createElement("p");
    line.className = "sort-again";
    const link = document.createElement("a");
    link.href = location.href;
    link.textContent = text;
    line.append(link);
    table.before(line);
  }

  function say(text, isLost) {
    live.textContent = text;
    live.classList.toggle("lost", isLost);
    document.body.classList.toggle("lost-values", isLost);
  }

  let lostSince = null;
  async function look() {
    let wait = PAUSE;
    if (!isBusy()) {
      try {
        const headers = { accept: "text/html", "x-live": "1" };
        const answer = await fetch(tail?.dataset.tail ?? location.href, { headers, cache: "no-store" });
        // The session has ended: somebody has to sign in.
        if (answer.redirected && answer.url.includes("/sign-in")) return location.reload();
        const fresh = new DOMParser().parseFromString(await answer.text(), "text/html");
        localize(fresh);
        const state = fresh.querySelector("button.live");
        lostSince = null;
        if (!isBusy()) {
          if (answer.ok) update(fresh);
          if (fresh.querySelector("[data-behind]")) wait = PAUSE_BEHIND;
          if (tail && !answer.ok) say("Not live: the topic cannot be read", true);
          else if (state) say(state.textContent, state.classList.contains("lost"));
        }
      } catch {
        lostSince ??= new Date().toISOString().slice(11, 19);
        say(`Not live since ${lostSince}`, true);
      }
    }
    setTimeout(look, wait);
  }
  if (live) setTimeout(look, PAUSE);

  function pause() {
    if (!live) return;
    isPaused = !isPaused;
    live.setAttribute("aria-pressed", String(!isPaused));
    if (isPaused) live.textContent = "Paused";
  }
  live?.addEventListener("click", pause);

  // Copying needs a secure context. Elsewhere the command is selected.
  const copy = document.querySelector("[data-copy]");
  const command = document.querySelector(".cli code");
  async function copyCommand() {
    try {
      await navigator.clipboard.writeText(command.textContent);
      copy.textContent = "Copied";
      setTimeout(() => (copy.textContent = "Copy"), PAUSE);
    } catch {
      getSelection().selectAllChildren(command);
    }
  }
  copy.hidden = false;
  copy.addEventListener("click", copyCommand);

  // Rows that are chosen: buttons and texts say how many there are.
  const chosen = () => [...document.querySelectorAll("td input[type=checkbox]")];
  function countChosen() {
    const count = chosen().filter((box) => box.checked).length;
    for (const element of document.querySelectorAll("[data-choose]")) {
      element.textContent = element.dataset.choose.replace("#", count).replace(" …", "…");
      if (element.tagName === "BUTTON") element.disabled = count === 0;
    }
  }
  const all = document.querySelector("[data-all]");
  if (all) {
    all.hidden = false;
    document.addEventListener("change", (event) => {
      if (event.target === all) chosen().forEach((box) => (box.checked = all.checked));
      countChosen();
    });
    // A browser that comes back to the page remembers what was chosen.
    addEventListener("pageshow", countChosen);
  }

  // A second click must not send a form twice.
  const buttons = () => document.querySelectorAll("form[method=post] button");
  document.addEventListener("submit", (event) => {
    if (event.target.method === "post") setTimeout(() => buttons().forEach((button) => (button.disabled = true)));
  });
  addEventListener("pageshow", () => buttons().forEach((button) => (button.disabled = false)));

  // Keys. All can be switched off.
  const keysOn = document.getElementById("keys-on");
  const OFF = "ringmq-keys-off";
  keysOn.checked = localStorage.getItem(OFF) === null;
  keysOn.addEventListener("change", () =>
    keysOn.checked ? localStorage.removeItem(OFF) : localStorage.setItem(OFF, "1"),
  );
  const places = { o: "", g: "groups", t: "topics", m: "messages", d: "dead-letters", b: "brokers" };
  let goes = false;
  function step(by) {
    const rows = [...document.querySelectorAll("tr[data-row]")];
    const at = rows.findIndex((row) => row.classList.contains("here"));
    const next = rows[Math.min(Math.max(at + by, 0), rows.length - 1)];
    if (!next) return;
    rows[at]?.classList.remove("here");
    next.classList.add("here");
    next.scrollIntoView({ block: "nearest" });
  }
  document.addEventListener("keydown", (event) => {
    const typed = event.target.closest("input:not([type=checkbox], [type=radio]), select, textarea");
    if (!keysOn.checked || typed || event.ctrlKey || event.metaKey || event.altKey) return;
    const { key } = event;
    if (goes && key in places) {
      location.href = root + places[key];
      return;
    }
    goes = key === "g";
    if (key === "/") {
      event.preventDefault();
      const field = document.querySelector(".find input");
      if (field.offsetParent === null) document.getElementById("places").showPopover();
      field.focus();
    } else if (key === "j") step(1);
    else if (key === "k") step(-1);
    else if (key === "Enter" && event.target === document.body) document.querySelector("tr.here a")?.click();
    else if (key === "p") pause();
    else if (key === "c") copyCommand();
    else if (key === "?") document.getElementById("keys").togglePopover();
  });
})();
