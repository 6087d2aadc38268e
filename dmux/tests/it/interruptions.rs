//! The commands that change a machine's files are killed at each of their steps, and then repeated.
//!
//! A step is a system call that renames or deletes a file. strace kills the command as it enters that call.

use std::process::Command;

use dmux_lab::cloud::Place;

use crate::support::cloud::Network;
use crate::support::namespace::inside;
use crate::support::{Process, wait};

/// The names of those calls. A `?` marks those that some architectures lack.
const STEPS: [&str; 3] = ["?rename,?renameat", "?unlink", "unlinkat"];

/// The command `dmux LINE`, which is killed before the nth of these calls that its main thread makes.
fn killed_at(net: &Network, name: &str, line: &str, calls: &str, nth: usize) -> Command {
    let dmux = net.cloud.dmux(name, line);
    let mut command = Command::new("strace");
    command.args(["--output=/dev/null", &format!("--inject={calls}:signal=KILL:when={nth}")]);
    command.arg(dmux.get_program()).args(dmux.get_args()).current_dir(net.cloud.dir.join(name));
    for (variable, value) in dmux.get_envs() {
        match value {
            Some(value) => command.env(variable, value),
            None => command.env_remove(variable),
        };
    }
    command
}

fn stop(net: &mut Network, name: &str) {
    net.run(name, "down");
    net.process(name).succeeds().unwrap();
}

/// A network whose only gateway is stopped, and has the file `backup`.
fn backed_up_gateway() -> Network {
    let mut net = Network::new("", "");
    net.cloud.add("berlin", Place::Open).unwrap();
    net.start("berlin", "up");
    net.run("berlin", "group create 198.51.100.9:80/tcp --name kept");
    net.run("berlin", "backup --with-keys backup");
    stop(&mut net, "berlin");
    net
}

#[test]
#[ignore = "needs strace"]
fn a_killed_leave_is_completed_by_the_next_one() {
    inside(|| {
        let net = backed_up_gateway();
        net.sh("berlin", "cp -a dmux whole");

        let mut kills = 0;
        for calls in STEPS {
            for nth in 1.. {
                net.sh("berlin", "rm -rf dmux; cp -a whole dmux");
                if killed_at(&net, "berlin", "leave", calls, nth).output().unwrap().status.success() {
                    break;
                }
                kills += 1;

                let said = net.output("berlin", "leave");
                assert_eq!(net.sh("berlin", "find dmux -type f"), "", "killed at {calls} {nth}: {said}");
            }
        }
        assert!(kills >= 10, "a gateway has more files than {kills}");
    });
}

#[test]
#[ignore = "long, needs strace"]
fn a_killed_restore_is_completed_by_the_next_one() {
    inside(|| {
        let mut net = backed_up_gateway();

        let mut kills = 0;
        for nth in 1.. {
            net.sh("berlin", "rm -r dmux");
            let command = killed_at(&net, "berlin", "up --foreground --restore backup", STEPS[0], nth);
            let mut first = Process::spawn(&net.cloud.dir, &format!("killed{nth}"), &command).unwrap();
            let is_restored = wait("the command ends or has restored", || {
                let is_restored = first.log().contains("is restored");
                (is_restored || first.check().is_err()).then_some(is_restored)
            });
            if is_restored {
                // strace would leave its command running.
                wait("the command ends", || {
                    net.output("berlin", "down");
                    first.check().err()
                });
                break;
            }
            kills += 1;

            net.start("berlin", "up --restore backup");
            assert!(net.run("berlin", "get groups").contains("kept"), "killed at rename {nth}");
            stop(&mut net, "berlin");
        }
        assert!(kills >= 5, "a backup has more files than {kills}");
    });
}
