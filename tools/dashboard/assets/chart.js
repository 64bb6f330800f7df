// Draws the charts of a page with uPlot, in the colours of the page. Times are UTC.
"use strict";
(() => {
  const drawn = new Map();

  // Tokens are light-dark(...), which a canvas does not know. The colour of an element is a real one.
  const probe = document.createElement("span");
  document.body.append(probe);
  const color = (token) => {
    probe.style.color = `var(--${token})`;
    return getComputedStyle(probe).color;
  };
  const faint = (of, share) => of.replace(/^rgba?\((\d+), (\d+), (\d+).*$/, `rgba($1, $2, $3, ${share})`);

  const two = (number) => String(number).padStart(2, "0");
  const clock = (seconds) => {
    const at = new Date(seconds * 1000);
    return `${two(at.getUTCHours())}:${two(at.getUTCMinutes())}`;
  };
  const precise = (seconds) => `${clock(seconds)}:${two(new Date(seconds * 1000).getUTCSeconds())}`;
  const grouped = (value) => {
    const text = value >= 10 || value % 1 === 0 ? String(Math.round(value)) : value.toFixed(1);
    return text.replace(/\B(?=(\d{3})+$)/g, "\u202f");
  };
  const age = (seconds) => {
    if (seconds < 60) return seconds === 0 ? "0" : `${Math.round(seconds)}s`;
    const minutes = Math.floor(seconds / 60);
    if (minutes < 60) return seconds % 60 ? `${minutes}m ${Math.round(seconds % 60)}s` : `${minutes}m`;
    return minutes % 60 ? `${Math.floor(minutes / 60)}h ${minutes % 60}m` : `${minutes / 60}h`;
  };
  const AGES = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 28800, 86400, 172800, 604800];

  // Steps of the axis: round numbers, the last one above all values.
  const steps = (most, isAge, count) => {
    const about = Math.max(most, isAge ? 1 : 3) / count;
    const unit = 10 ** Math.floor(Math.log10(about));
    const round = isAge ? AGES : [1, 2, 2.5, 5, 10].map((factor) => factor * unit);
    const step = round.find((one) => one >= about * 0.999) ?? about;
    const all = [0];
    while (all.at(-1) < most || all.length < 2) all.push(all.length * step);
    return all;
  };

  const TONES = {
    first: { stroke: "accent", width: 1.75, fill: 0.08 },
    second: { stroke: "edge", width: 1.5 },
    hot: { stroke: "late", width: 2, fill: 0.12 },
    near: { stroke: "warn", width: 2 },
    many: { stroke: "edge", width: 1 },
  };

  function options(element, data) {
    const isMini = element.closest(".mini") !== null;
    const quiet = color("quiet");
    const grid = { stroke: color("line"), width: 1 };
    const show = data.is_age ? age : data.is_share ? (value) => `${Math.round(value)}%` : grouped;
    const font = `11px ${getComputedStyle(element).fontFamily}`;
    const most = Math.max(0, ...data.lines.flatMap((line) => line.values));
    const all = data.is_share ? [0, 50, 100] : steps(most, data.is_age, isMini ? 1 : element.clientHeight > 150 ? 3 : 4);
    const labels = all.map(show);
    const gutter = 12 + 6.4 * Math.max(...labels.map((label) => label.length));
    const series = data.lines.map((line) => {
      const tone = TONES[line.tone];
      const stroke = color(tone.stroke);
      return { stroke, width: tone.width, fill: tone.fill && faint(stroke, tone.fill), points: { show: false } };
    });
    const limit = (chart) => {
      if (data.limit === null || isMini) return;
      const y = Math.round(chart.valToPos(data.limit, "y", true));
      const { left, top, width, height } = chart.bbox;
      if (y < top || y > top + height) return;
      const { ctx } = chart;
      ctx.save();
      ctx.strokeStyle = color("edge");
      ctx.setLineDash([3 * devicePixelRatio, 4 * devicePixelRatio]);
      ctx.beginPath();
      ctx.moveTo(left, y);
      ctx.lineTo(left + width, y);
      ctx.stroke();
      ctx.restore();
    };
    // The legend follows the cursor, and shows the newest values otherwise.
    const legend = (chart) => {
      const { idx } = chart.cursor;
      const caption = element.closest("figure").querySelector("figcaption > b");
      caption.dataset.title ??= caption.textContent;
      caption.textContent = idx == null ? caption.dataset.title : `${caption.dataset.title} at ${precise(data.at[idx])}`;
      element.closest("figure").querySelectorAll(".key > b").forEach((value, line) => {
        value.dataset.now ??= value.textContent;
        value.textContent = idx == null ? value.dataset.now : show(data.lines[line].values[idx]);
      });
    };
    return {
      width: element.clientWidth,
      height: element.clientHeight,
      legend: { show: false },
      cursor: { sync: { key: "page" }, y: false, drag: { x: false, y: false }, points: { size: 6 } },
      padding: [8, 0, 0, 0],
      scales: {
        x: { time: true },
        y: { range: [0, all.at(-1)] },
      },
      axes: [
        { stroke: quiet, font, size: 22, gap: 4, space: 90, grid: { show: false }, ticks: { show: false },
          values: (_, splits) => {
            const label = splits.some((at) => at % 60) ? precise : clock;
            // One at the very end would be cut off.
            const [first, last] = [data.at[0], data.at.at(-1)];
            const half = (3.5 * label(0).length) / (element.clientWidth - gutter);
            return splits.map((at) => (at > last - (last - first) * half ? "" : label(at)));
          } },
        { stroke: quiet, font, size: gutter, gap: 8, grid, ticks: { show: false },
          splits: () => all, values: () => labels },
      ],
      series: [{}, ...series],
      hooks: { draw: [limit], setCursor: [legend] },
    };
  }

  function draw() {
    for (const [element, { chart }] of drawn) {
      if (!element.isConnected) {
        chart.destroy();
        drawn.delete(element);
      }
    }
    for (const element of document.querySelectorAll("[data-chart]")) {
      const text = element.dataset.chart;
      const before = drawn.get(element);
      if (before && before.text === text && before.width === element.clientWidth) continue;
      // A chart that is being read stays as it is.
      if (before && element.matches(":hover")) continue;
      before?.chart.destroy();
      const data = JSON.parse(text);
      const values = [data.at, ...data.lines.map((line) => line.values)];
      const chart = new uPlot(options(element, data), values, element);
      drawn.set(element, { chart, text, width: element.clientWidth });
    }
  }

  function redraw() {
    drawn.forEach((known) => (known.text = null));
    draw();
  }
  draw();
  document.addEventListener("charts", draw);
  addEventListener("resize", draw);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
})();
