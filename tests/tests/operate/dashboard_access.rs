//! The dashboard of a cluster with access control: dashboard users sign in as cluster users, and
//! see and change only what their ACLs allow.

use crate::access::secured_cluster;
use ringmq_test_kit::dashboard::{
    csrf_token, http_request, post, start_dashboard, start_dashboard_with,
};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{ServerProcess, assert_contains, eventually};

pub(crate) fn get_with_cookie(
    dashboard: &ServerProcess,
    path: &str,
    cookie: &str,
) -> (u16, String, String) {
    http_request(dashboard, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nCookie: {cookie}"))
}

/// Waits until a page has this text for the user with this cookie.
pub(crate) fn wait_for_text_as(dashboard: &ServerProcess, path: &str, cookie: &str, text: &str) {
    eventually(&format!("{path} says {text:?}"), || {
        get_with_cookie(dashboard, path, cookie).2.contains(text)
    });
}

/// Signs in, and returns the cookie.
pub(crate) fn sign_in(dashboard: &ServerProcess, user: &str) -> String {
    let (_, _, form) = get_with_cookie(dashboard, "/sign-in", "");
    let values = [("token", &*csrf_token(&form)), ("user", user), ("password", &*password(user))];
    let (status, head, body) = post(dashboard, "/sign-in?back=groups", "", &values);
    assert_eq!(status, 303, "{body}");
    assert!(head.contains("location: ./groups"), "{head}");
    let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("httponly") && cookie.contains("samesite=strict"), "{cookie}");
    cookie.split(';').next().unwrap().to_owned()
}

#[test]
fn users_sign_in_and_see_and_change_only_what_their_acls_allow() {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create orders --queues 1").succeeds();
    cluster.cli("topic create salaries --queues 1").succeeds();
    cluster.cli("group create billing").succeeds();
    cluster.create_user("bob", &[]);
    cluster.cli("acl create bob --allow subscribe --topic orders").succeeds();
    cluster.cli("acl create bob --allow subscribe --group billing").succeeds();
    let dashboard = start_dashboard(&cluster, &["--writable"]);

    // Nothing is visible before sign-in.
    eventually("it asks who somebody is", || {
        let (status, head, _) = get_with_cookie(&dashboard, "/groups/billing", "");
        status == 303 && head.contains("location: ../sign-in?back=groups%2fbilling")
    });
    let (status, _, form) = get_with_cookie(&dashboard, "/sign-in", "");
    assert!(status == 200 && !form.contains("orders"), "{form}");
    // An unknown name and a wrong password get the same response.
    let rejections = ["bob", "nobody"].map(|user| {
        let values = [("token", &*csrf_token(&form)), ("user", user), ("password", "wrong")];
        let (status, _, body) = post(&dashboard, "/sign-in", "", &values);
        (status, body.replace(user, "USER"))
    });
    assert_eq!(rejections[0], rejections[1]);
    assert!(
        rejections[0].0 == 403 && rejections[0].1.contains("Wrong name or password"),
        "{rejections:?}"
    );

    let bob = sign_in(&dashboard, "bob");
    wait_for_text_as(&dashboard, "/groups", &bob, "billing");
    let (_, _, html) = get_with_cookie(&dashboard, "/topics", &bob);
    assert!(html.contains("Signed in as bob") && html.contains("orders"), "{html}");
    assert!(!html.contains("salaries") && !html.contains("href=\"./access\""), "{html}");
    assert!(!html.contains("href=\"./brokers\""), "{html}");
    assert_eq!(get_with_cookie(&dashboard, "/access", &bob).0, 403);
    // The broker rejects an unauthorized change, and the page shows the command that would allow
    // it.
    let (_, _, form) = get_with_cookie(&dashboard, "/groups/billing/consuming", &bob);
    let values = [("token", &*csrf_token(&form)), ("consume", "off")];
    let (status, _, html) = post(&dashboard, "/groups/billing/consuming", &bob, &values);
    assert!(status == 403 && html.contains("You may not change billing"), "{html}");
    assert_contains(&html, &["<code>ringmq acl create bob --allow alter --group billing</code>"]);

    // An administrator changes ACL rules and passwords. Pages never show a password.
    let root = sign_in(&dashboard, "root");
    wait_for_text_as(&dashboard, "/topics", &root, "salaries");
    let (_, _, html) = get_with_cookie(&dashboard, "/access", &root);
    assert!(html.contains("subscribe topic orders") && html.contains("everything"), "{html}");
    let (_, _, form) = get_with_cookie(&dashboard, "/access/bob", &root);
    let rule = [
        ("token", &*csrf_token(&form)),
        ("effect", "allow"),
        ("action", "alter"),
        ("resource", "group"),
        ("name", "billing"),
    ];
    assert_eq!(post(&dashboard, "/access/bob", &root, &rule).0, 303);
    assert!(cluster.cli("acl ls bob").succeeds().contains("alter"));
    let (_, _, form) = get_with_cookie(&dashboard, "/new-user", &root);
    let create_user = |confirmation: &str| {
        let typed = password("eve");
        let values = [
            ("token", &*csrf_token(&form)),
            ("user", "eve"),
            ("password", &typed),
            ("again", confirmation),
            ("administrator", "no"),
        ];
        post(&dashboard, "/new-user", &root, &values)
    };
    let (status, _, html) = create_user("other");
    assert!(status == 400 && html.contains("differ") && !html.contains(&password("eve")), "{html}");
    assert_eq!(create_user(&password("eve")).0, 303);
    let eve = sign_in(&dashboard, "eve");
    // The new ACL rule has taken effect.
    assert_eq!(post(&dashboard, "/groups/billing/consuming", &bob, &values).0, 303);

    // A forged CSRF token is rejected, and signing out ends the session.
    let forged = [("token", "guessed"), ("consume", "on")];
    assert_eq!(post(&dashboard, "/groups/billing/consuming", &bob, &forged).0, 403);
    assert_eq!(post(&dashboard, "/sign-out", &bob, &values).0, 303);
    assert_eq!(get_with_cookie(&dashboard, "/groups", &bob).0, 303);
    // Deleting a user also ends their session.
    cluster.cli("user rm eve --yes").succeeds();
    eventually("eve has to sign in", || get_with_cookie(&dashboard, "/groups", &eve).0 == 303);
    cluster.shut_down();
}

#[test]
fn a_dashboard_does_not_lend_the_user_who_starts_it() {
    let cluster = secured_cluster(&["a"]);
    let in_shell = cluster.anonymous_cli("dashboard").env("RINGMQ_USER", "root");
    let in_shell = in_shell.env("RINGMQ_PASSWORD_FILE", cluster.password_file("root"));
    for command in [in_shell, cluster.cli("dashboard")] {
        let dashboard = start_dashboard_with(command, &[]);
        let (status, head, _) = get_with_cookie(&dashboard, "/topics", "");
        assert!(status == 303 && head.contains("sign-in"), "{head}");
        dashboard.wait_for_output("--anonymous-user");
    }
}

#[test]
fn a_dashboard_with_a_user_shows_what_that_user_sees_and_changes_nothing() {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create orders --queues 1").succeeds();
    let file = cluster.password_file("root");
    let dashboard = start_dashboard(
        &cluster,
        &[
            "--writable",
            "--idle=1h",
            "--anonymous-user=root",
            "--password-file",
            file.to_str().unwrap(),
        ],
    );
    wait_for_text_as(&dashboard, "/topics", "", "orders");
    let (_, _, html) = get_with_cookie(&dashboard, "/topics/orders", "");
    assert!(html.contains("Sign in</a>") && !html.contains("/delete"), "{html}");
    assert_eq!(get_with_cookie(&dashboard, "/topics/orders/delete", "").0, 403);
    let (status, head, _) = post(&dashboard, "/topics/orders/delete", "", &[("name", "orders")]);
    assert!(status == 303 && head.contains("sign-in"), "{head}");
    assert!(cluster.cli("topic ls").succeeds().contains("orders"));
}

#[test]
fn a_dashboard_reloads_its_password_file() {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create orders --queues 1").succeeds();
    cluster.create_user("viewer", &[]);
    cluster.cli("acl create viewer --allow get --topic *").succeeds();
    let file = cluster.password_file("viewer");
    let path = file.to_str().unwrap();
    let dashboard =
        start_dashboard(&cluster, &["--anonymous-user=viewer", "--password-file", path]);
    wait_for_text_as(&dashboard, "/topics", "", "orders");

    let new_file = cluster.directory().join("new");
    std::fs::write(&new_file, "another password\n").unwrap();
    cluster.cli("user alter viewer --new-password-file").arg(&new_file).succeeds();
    eventually("guests are sent away", || get_with_cookie(&dashboard, "/topics", "").0 == 303);
    let (status, _, html) = get_with_cookie(&dashboard, "/sign-in?back=topics", "");
    assert!(status == 200 && html.contains("rejected this dashboard"), "{html}");
    assert!(html.contains("password file") && html.contains("href=\"./topics\""), "{html}");
    std::fs::copy(&new_file, &file).unwrap();
    wait_for_text_as(&dashboard, "/topics", "", "orders");
    assert!(!get_with_cookie(&dashboard, "/sign-in", "").2.contains("rejected this dashboard"));
}
