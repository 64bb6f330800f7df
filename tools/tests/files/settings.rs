//! Settings of servers and clients, and lists of name servers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use ringmq_test_kit::Cluster;

use super::{assert_contains_all, encoding_variants, run_in};
use crate::support::temp_dir;

#[test]
fn servers_read_their_settings_in_every_encoding() {
    let dir = temp_dir();
    for (server, key) in [("broker", "cluster"), ("namesrv", "name"), ("gateway", "tls_key")] {
        let print = |bytes: &[u8]| {
            std::fs::write(dir.path().join("s.toml"), bytes).unwrap();
            run_in(dir.path(), &[server, "--config", "s.toml", "--print-config"])
        };
        let line = format!("{key} = \"west\"");
        for saved in encoding_variants(&format!("{line}\n")) {
            assert_contains_all(&print(&saved).unwrap().0, &[&line]);
        }
        assert_contains_all(&print(&[line.as_bytes(), b" # \xe4\n"].concat()).unwrap().0, &[&line]);
        let value = [b"# \xe4\n", key.as_bytes(), b" = \"a # \xe4\"\n"].concat();
        assert_contains_all(&print(&value).unwrap_err(), &["s.toml", key, "not valid UTF-8"]);
    }
}

#[test]
fn name_servers_are_read_from_files_and_urls_in_every_encoding() {
    let dir = temp_dir();
    let cluster = Cluster::single().topic("only-here", 1).start();
    let list = format!("{}\n", cluster.namesrv());
    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", web.local_addr().unwrap());
    let body = encoding_variants(&list).swap_remove(2);
    // The thread ends with the test process.
    std::thread::spawn(move || {
        for mut stream in web.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    run_in(dir.path(), &["--namesrv", &url, "cluster", "brokers"]).unwrap();
    std::fs::create_dir(dir.path().join("ringmq")).unwrap();
    for saved in encoding_variants(&format!("namesrv = \"{}\"\n", cluster.namesrv())) {
        std::fs::write(dir.path().join("ringmq/client.toml"), saved).unwrap();
        assert_contains_all(&run_in(dir.path(), &["topic", "ls"]).unwrap().0, &["only-here"]);
    }
    std::fs::write(dir.path().join("ringmq/client.toml"), b"namesrv = '\xe4:1'").unwrap();
    assert_contains_all(&run_in(dir.path(), &["topic", "ls"]).unwrap_err(), &["not valid UTF-8"]);
}
