//! The C program and the Python control daemon of docs/guide/sockets.md, unchanged.

use std::path::PathBuf;
use std::process::Command;

use crate::support::{FAST, Lab, PATIENCE, fail, succeed};

/// Writes a program of the page to a file.
fn program(lab: &Lab, language: &str, name: &str) -> PathBuf {
    let (_, rest) =
        include_str!("../../../../docs/guide/sockets.md").split_once(&format!("```{language} {name}\n")).unwrap();
    let file = lab.dir.path().join(name);
    std::fs::write(&file, rest.split_once("```").unwrap().0).unwrap();
    file
}

#[test]
#[ignore = "needs root"]
fn a_c_program_speaks_the_protocol_of_a_python_daemon_as_root() {
    let lab = Lab::new(FAST, |_| {});
    let (libraries, greet) = (dmux_tiers::folder_of_shared_library("dmux-metanet"), lab.dir.path().join("greet"));
    let mut compile = Command::new("cc");
    compile.args([
        "-Wall",
        "-Wextra",
        "-Werror",
        concat!("-I", env!("CARGO_MANIFEST_DIR"), "/../../host/metanet/include"),
    ]);
    compile.arg(program(&lab, "c", "greet.c")).arg("-o").arg(&greet).arg("-L").arg(&libraries).arg("-ldmux_metanet");
    succeed(&mut compile);
    let greet = |arguments: [&str; 2]| {
        let mut command = lab.command(1, &greet);
        command.args(arguments).env("LD_LIBRARY_PATH", &libraries);
        command
    };
    assert!(fail(&mut greet(["alice", "bob"])).contains("no protocol \"names\" is registered"));

    let daemon = program(&lab, "python", "names.py");
    let _daemons = [1, 2].map(|host| lab.start(lab.command(host, "python3").arg(&daemon)));
    assert!(fail(&mut greet(["much too long", "bob"])).contains("write a name of 1 to 6 bytes"));
    let bob = lab.open(2, "names").unwrap();
    bob.bind("bob").unwrap();
    bob.set_read_timeout(Some(PATIENCE)).unwrap();
    let answers = std::thread::spawn(move || {
        let mut packet = [0; 100];
        let length = bob.recv(&mut packet).unwrap();
        // 14 bytes, padded to 16.
        assert_eq!(&packet[..length], b"bob\0\0\0alice\0hi\0\0");
        bob.send(b"alice\0bob\0\0\0welcome").unwrap();
    });
    assert_eq!(succeed(&mut greet(["alice", "bob"])), "bob: welcome\n");
    answers.join().unwrap();
}
