//! The dashboard of a cluster with access control: visitors sign in as its users, and see and change
//! what these may.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::access::users::{Guarded, password};
use crate::operate::dashboard::{ask, post, token};
use ringmq_tests::server::{Process, binary};
use ringmq_tests::wait::eventually;
use std::process::Command;

pub(crate) fn start(cluster: &Guarded, more: &[&str]) -> Process {
    let mut command = Command::new(binary("ringmq"));
    command.env_remove("RINGMQ_USER").args(["--namesrv", &cluster.site.namesrv()]);
    command.args(["dashboard", "--port=0"]).args(more);
    Process::try_run("dashboard", command).unwrap()
}

pub(crate) fn get(dashboard: &Process, path: &str, cookie: &str) -> (u16, String, String) {
    ask(dashboard, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nCookie: {cookie}"))
}

/// Signs in, and returns the cookie.
pub(crate) fn sign_in(dashboard: &Process, user: &str) -> String {
    let (_, _, form) = get(dashboard, "/sign-in", "");
    let values = [("token", &*token(&form)), ("user", user), ("password", &*password(user))];
    let (status, head, body) = post(dashboard, "/sign-in?back=groups", "", &values);
    assert_eq!(status, 303, "{body}");
    assert!(head.contains("location: ./groups"), "{head}");
    let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("httponly") && cookie.contains("samesite=strict"), "{cookie}");
    cookie.split(';').next().unwrap().to_owned()
}

#[test]
fn visitors_sign_in_as_users_and_see_and_change_what_these_may() {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    cluster.ok(&["topic", "create", "orders", "--queues", "1"]);
    cluster.ok(&["topic", "create", "salaries", "--queues", "1"]);
    cluster.ok(&["group", "create", "billing"]);
    assert_eq!(cluster.create_user("root", "bob", &[]).0, Some(0));
    cluster.ok(&["acl", "create", "bob", "--allow", "subscribe", "--topic", "orders"]);
    cluster.ok(&["acl", "create", "bob", "--allow", "subscribe", "--group", "billing"]);
    let dashboard = start(&cluster, &["--writable"]);

    // Nobody sees anything before.
    eventually("it asks who somebody is", || {
        let (status, head, _) = get(&dashboard, "/groups/billing", "");
        status == 303 && head.contains("location: ../sign-in?back=groups%2fbilling")
    });
    let (status, _, form) = get(&dashboard, "/sign-in", "");
    assert!(status == 200 && !form.contains("orders"), "{form}");
    // An unknown name and a wrong password are answered alike.
    let refused = ["bob", "nobody"].map(|user| {
        let values = [("token", &*token(&form)), ("user", user), ("password", "wrong")];
        let (status, _, body) = post(&dashboard, "/sign-in", "", &values);
        (status, body.replace(user, "USER"))
    });
    assert_eq!(refused[0], refused[1]);
    assert!(refused[0].0 == 403 && refused[0].1.contains("Wrong name or password"), "{refused:?}");

    let bob = sign_in(&dashboard, "bob");
    eventually("bob sees his group", || get(&dashboard, "/groups", &bob).2.contains("billing"));
    let (_, _, html) = get(&dashboard, "/topics", &bob);
    assert!(html.contains("Signed in as bob") && html.contains("orders"), "{html}");
    assert!(!html.contains("salaries") && !html.contains("href=\"./access\""), "{html}");
    assert!(!html.contains("href=\"./brokers\""), "{html}");
    assert_eq!(get(&dashboard, "/access", &bob).0, 403);
    // What he may not do is refused by the broker, with the command that allows it.
    let (_, _, form) = get(&dashboard, "/groups/billing/consuming", &bob);
    let values = [("token", &*token(&form)), ("consume", "off")];
    let (status, _, html) = post(&dashboard, "/groups/billing/consuming", &bob, &values);
    assert!(status == 403 && html.contains("You may not change billing"), "{html}");
    assert!(
        html.contains("<code>ringmq acl create bob --allow alter --group billing</code>"),
        "{html}"
    );

    // An administrator changes rules and passwords, and nobody reads these.
    let root = sign_in(&dashboard, "root");
    eventually("root sees all", || get(&dashboard, "/topics", &root).2.contains("salaries"));
    let (_, _, html) = get(&dashboard, "/access", &root);
    assert!(html.contains("subscribe topic orders") && html.contains("everything"), "{html}");
    let (_, _, form) = get(&dashboard, "/access/bob", &root);
    let rule = [
        ("token", &*token(&form)),
        ("effect", "allow"),
        ("action", "alter"),
        ("resource", "group"),
        ("name", "billing"),
    ];
    assert_eq!(post(&dashboard, "/access/bob", &root, &rule).0, 303);
    assert!(cluster.ok(&["acl", "ls", "bob"]).contains("alter"));
    let (_, _, form) = get(&dashboard, "/new-user", &root);
    let new = |again: &str| {
        let typed = password("eve");
        let values = [
            ("token", &*token(&form)),
            ("user", "eve"),
            ("password", &typed),
            ("again", again),
            ("administrator", "no"),
        ];
        post(&dashboard, "/new-user", &root, &values)
    };
    let (status, _, html) = new("other");
    assert!(status == 400 && html.contains("differ") && !html.contains(&password("eve")), "{html}");
    assert_eq!(new(&password("eve")).0, 303);
    let eve = sign_in(&dashboard, "eve");
    // The rule counts now.
    assert_eq!(post(&dashboard, "/groups/billing/consuming", &bob, &values).0, 303);

    // A form from elsewhere does nothing, and a session ends.
    let forged = [("token", "guessed"), ("consume", "on")];
    assert_eq!(post(&dashboard, "/groups/billing/consuming", &bob, &forged).0, 403);
    assert_eq!(post(&dashboard, "/sign-out", &bob, &values).0, 303);
    assert_eq!(get(&dashboard, "/groups", &bob).0, 303);
    // A deleted user is out, too.
    cluster.ok(&["user", "rm", "eve"]);
    eventually("eve has to sign in", || get(&dashboard, "/groups", &eve).0 == 303);
    assert_eq!(broker.terminate(), Some(0));
}

#[test]
fn a_dashboard_with_a_user_shows_what_that_user_sees_and_changes_nothing() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    cluster.ok(&["topic", "create", "orders", "--queues", "1"]);
    let file = cluster.file("root");
    let dashboard = start(
        &cluster,
        &["--writable", "--idle=1h", "--user=root", "--password-file", file.to_str().unwrap()],
    );
    eventually("guests see the topic", || get(&dashboard, "/topics", "").2.contains("orders"));
    let (_, _, html) = get(&dashboard, "/topics/orders", "");
    assert!(html.contains("Sign in</a>") && !html.contains("/delete"), "{html}");
    assert_eq!(get(&dashboard, "/topics/orders/delete", "").0, 403);
    let (status, head, _) = post(&dashboard, "/topics/orders/delete", "", &[("name", "orders")]);
    assert!(status == 303 && head.contains("sign-in"), "{head}");
    assert!(cluster.ok(&["topic", "ls"]).contains("orders"));
}

#[test]
fn a_dashboard_takes_the_new_password_of_its_user_from_its_file() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    cluster.ok(&["topic", "create", "orders", "--queues", "1"]);
    assert_eq!(cluster.create_user("root", "viewer", &[]).0, Some(0));
    cluster.ok(&["acl", "create", "viewer", "--allow", "get", "--topic", "*"]);
    let file = cluster.file("viewer");
    let path = file.to_str().unwrap();
    let dashboard = start(&cluster, &["--user=viewer", "--password-file", path]);
    eventually("guests see the topic", || get(&dashboard, "/topics", "").2.contains("orders"));

    let new = cluster.site.folder().join("new");
    std::fs::write(&new, "another password\n").unwrap();
    cluster.ok(&["user", "alter", "viewer", "--new-password-file", new.to_str().unwrap()]);
    eventually("guests are sent away", || get(&dashboard, "/topics", "").0 == 303);
    let (status, _, html) = get(&dashboard, "/sign-in?back=topics", "");
    assert!(status == 200 && html.contains("rejected this dashboard"), "{html}");
    assert!(html.contains("password file") && html.contains("href=\"./topics\""), "{html}");
    std::fs::copy(&new, &file).unwrap();
    eventually("guests see the topic again", || {
        get(&dashboard, "/topics", "").2.contains("orders")
    });
    assert!(!get(&dashboard, "/sign-in", "").2.contains("rejected this dashboard"));
}
