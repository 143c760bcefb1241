//! `cargo simulate`: its arguments, its output and its exit code.

use std::process::Command;

use dcc_simulation::Options;
use dcc_simulation::seeds::Simulator;

/// The exit code, and all output.
fn simulate(arguments: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulate"));
    let output = command.args(arguments.split(' ')).output().expect("it starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    (output.status.code().expect("it exits"), text)
}

#[test]
fn each_simulator_runs_the_given_seeds_the_same_way_twice() {
    let simulators = [
        "--nodes 3 --replicas 2",
        "--fleet",
        "--fleet --defaults",
        "--deployment",
    ];
    let outputs = simulators.map(|simulator| {
        let arguments = format!("{simulator} --first-seed 41 --seeds 3");
        let (code, output) = simulate(&arguments);
        assert!(code == 0 && output.ends_with("\nseeds: 3, violations: 0\n"), "{output}");
        assert_eq!(simulate(&arguments).1, output);
        output
    });
    assert!(outputs.windows(2).all(|pair| pair[0] != pair[1]));
}

#[test]
fn replay_of_servers_shows_the_event_log_and_the_same_run() {
    let (_, summary) = simulate("--deployment --first-seed 17 --seeds 1");
    let (code, replay) = simulate("--deployment --replay 17");
    let log = replay.strip_suffix(&summary).expect("the same counts");
    assert!(code == 0 && log.lines().count() > 10, "{replay}");
}

#[test]
fn violations_are_listed_in_order_with_their_replay_commands() {
    // Every seed fails with these sizes, which the command refuses.
    let simulator = Simulator::Nodes(Options {
        nodes: Some(2),
        replicas: Some(0),
    });
    let text = simulator.run_all([9, 7].into_iter()).describe(simulator);
    let replays: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("replay: ")).collect();
    let expected = [7, 9].map(|seed| format!("cargo simulate --nodes 2 --replicas 0 --replay {seed}"));
    assert_eq!(replays, expected);
    assert!(text.ends_with("seeds: 2, violations: 2"), "{text}");
}

#[test]
fn wrong_usage_names_the_argument() {
    for (arguments, named) in [
        ("--nodes 17", "--nodes"),
        ("--nodes 3 --replicas 4", "--replicas"),
        ("--fleet --nodes 3", "--nodes"),
        ("--fleet --deployment", "--deployment"),
        ("--seeds 0", "--seeds"),
        ("--replay 1 --seeds 2", "--seeds"),
    ] {
        let (code, output) = simulate(arguments);
        assert!(code == 2 && output.contains(named), "{arguments}: {output}");
    }
}
