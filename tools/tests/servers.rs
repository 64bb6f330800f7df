//! `ringmq namesrv`, `ringmq broker` and `ringmq gateway`: one installed program runs a whole cluster.

use std::process::Command;

use ringmq_test_kit::{CliCommand, ServerProcess, Signal};

use crate::support::{dev_command, parse_json, stop_cleanly, temp_dir};

#[test]
fn the_three_servers_form_a_cluster_and_stop_on_sigterm() {
    form_a_cluster_and_stop(|server| server.command());
}

#[test]
fn servers_run_if_their_log_cannot_be_written() {
    form_a_cluster_and_stop(|server| {
        let mut shell = Command::new("sh");
        let server = server.command();
        shell.args(["-c", r#"exec "$0" "$@" 2>/dev/full"#]).arg(server.get_program());
        // At the kit's own level, a server would have nothing to log.
        shell.args(server.get_args()).env_remove("NAMESRV_ADDR").env("RINGMQ_LOG", "info");
        shell
    });
}

fn form_a_cluster_and_stop(command: fn(CliCommand) -> Command) {
    let dir = temp_dir();
    let start = |line: &str| {
        let server = CliCommand::new(line).arg("--http-listen=off");
        let mut command = command(server);
        command.current_dir(&dir);
        ServerProcess::try_run("server", command).unwrap()
    };
    let namesrv = start("namesrv --listen=127.0.0.1:0");
    let address = namesrv.address();
    // `--namesrv` is a global option of commands too: it must reach the server.
    let broker = start(&format!(
        "broker --namesrv {address} --broker=only --port=0 --shards=1 --cores=1 \
         --segment-bytes=16MiB --zero-ahead-bytes=0 --disk-free-bytes=64MiB --data-dir data"
    ));
    let gateway = start(&format!(
        "gateway --namesrv {address} --listen=127.0.0.1:0 --grpc-port=any --mqtt-port=any \
         --amqp-port=any --broker-port=0"
    ));
    let list = CliCommand::new("--timeout 60s cluster brokers").namesrv(&address.to_string());
    let listed = list.output().stdout;
    assert!(listed.contains("only") && listed.contains(&broker.address().to_string()), "{listed}");
    for server in [gateway, broker, namesrv] {
        stop_cleanly(&server, Signal::TERM);
    }
}

#[test]
fn each_verb_has_every_flag_of_its_program() {
    for (verb, program) in [
        ("broker", ringmq_broker::config::command()),
        ("namesrv", ringmq_namesrv::program::command()),
        ("gateway", ringmq_gateway::program::command()),
    ] {
        let help = CliCommand::new(verb).arg("--help").succeeds();
        assert!(help.contains(&format!("Usage: ringmq {verb} ")), "{help}");
        for flag in program.get_arguments().filter_map(clap::Arg::get_long) {
            assert!(help.contains(&format!("--{flag}")), "{verb} lacks --{flag}");
        }
    }
}

#[test]
fn a_global_option_before_a_server_is_rejected_and_not_ignored() {
    for verb in ["broker", "namesrv", "gateway"] {
        let server = CliCommand::new(verb).arg("--print-config").namesrv("127.0.0.1:1");
        server.fails_with(2, &format!("put its flags after `{verb}`"));
    }
}

#[test]
fn shells_complete_the_flags_of_servers_and_not_the_global_options() {
    let script = CliCommand::new("generate completions fish").succeeds();
    for verb in ["broker", "namesrv", "gateway"] {
        let condition = format!("__fish_ringmq_using_subcommand {verb}\"");
        let lines = script.lines().filter(|line| line.contains(&condition));
        let lines = lines.collect::<Vec<_>>().join("\n");
        assert!(lines.contains("-l print-config") && !lines.contains("-l yes"), "{verb}: {lines}");
    }
}

#[test]
fn dev_prints_its_free_ports_as_one_line_of_json() {
    for brokers in [1, 2] {
        let directory = temp_dir();
        let flags = format!("--shards 1 --amqp-port 0 --brokers {brokers}");
        let dev = dev_command(directory.path(), &flags).global_flag("-o", "json").spawn();
        dev.wait_for_output("\"namesrv\"");
        let addresses = parse_json(&dev.stdout());
        let namesrv = addresses["namesrv"].as_str().unwrap();
        CliCommand::new("topic create orders").namesrv(namesrv).succeeds();
        let listed = addresses["brokers"].as_array().unwrap();
        assert_eq!(listed.len(), brokers);
        for address in listed.iter().chain(["grpc", "mqtt", "dashboard"].map(|key| &addresses[key]))
        {
            std::net::TcpStream::connect(address.as_str().unwrap()).unwrap();
        }
        assert_eq!(addresses.get("amqp"), Some(&serde_json::Value::Null));
        stop_cleanly(&dev, Signal::TERM);
        assert_eq!(dev.read_stdout_to_end().lines().count(), 1);
    }
}
