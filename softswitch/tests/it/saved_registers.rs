//! Registers and the clock outlast a switch that has a directory for its state.

use std::fs;
use std::path::Path;
use std::time::Instant;

use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1::ForwardingPipelineConfig;
use dmux_p4rt::p4::v1::set_forwarding_pipeline_config_request::Action;
use dmux_softswitch::{Switch, SwitchBuilder};
use num_bigint::BigUint;

use crate::p4runtime_support::{CPU_PORT, DEVICE, MOMENT, PATIENCE, Rig};

const JSON: &str = include_str!("../programs/registers.json");
/// Registers of that program, with cells of 16 and of 100 bits. The last cell of the second one is on its second page.
const SMALL: usize = 0;
const HUGE: usize = 2;
const CELL: usize = 255;

fn builder(directory: &Path) -> SwitchBuilder {
    Switch::builder(DEVICE, CPU_PORT).state_directory(directory.to_owned())
}

fn start(builder: SwitchBuilder, json: &str) -> Switch {
    let switch = builder.start().unwrap();
    switch.load_pipeline(P4Info::default(), json.into()).unwrap();
    switch
}

fn values() -> [BigUint; 2] {
    [BigUint::from(7_u8), BigUint::from((1_u128 << 99) + 5)]
}

fn write(switch: &Switch) {
    for (register, value) in [SMALL, HUGE].into_iter().zip(values()) {
        switch.pipeline().unwrap().dataplane.set_register(register, CELL, &value).unwrap();
    }
}

fn read(switch: &Switch) -> [BigUint; 2] {
    [SMALL, HUGE].map(|register| switch.pipeline().unwrap().dataplane.register(register, CELL).unwrap())
}

fn clock_us(switch: &Switch) -> u64 {
    switch.pipeline().unwrap().dataplane.clock().now_us()
}

/// The directory of a switch that has written the values and stopped.
fn saved() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    write(&start(builder(directory.path()), JSON));
    directory
}

#[test]
fn the_next_switch_has_the_last_writes_and_continues_the_clock() {
    let directory = tempfile::tempdir().unwrap();
    let first = start(builder(directory.path()), JSON);
    write(&first);
    let stopped_at = clock_us(&first);
    drop(first);
    std::thread::sleep(MOMENT);

    // One that never gets a program leaves the file alone.
    drop(builder(directory.path()).start().unwrap());
    let next = start(builder(directory.path()), JSON);
    assert_eq!(read(&next), values());
    assert!(clock_us(&next) >= stopped_at + MOMENT.as_micros() as u64);
}

#[test]
fn a_crash_leaves_the_values_of_a_moment_before() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(builder(directory.path()), JSON);
    write(&running);

    let began = Instant::now();
    loop {
        let after_crash = tempfile::tempdir().unwrap();
        let is_copied = fs::copy(directory.path().join("registers"), after_crash.path().join("registers")).is_ok();
        if is_copied && read(&start(builder(after_crash.path()), JSON)) == values() {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "a running switch saves nothing");
        std::thread::sleep(MOMENT);
    }
}

#[test]
fn a_register_that_a_new_program_has_changed_starts_empty() {
    let directory = saved();
    let changed = JSON.replace(r#""id":0,"size":256"#, r#""id":0,"size":300"#);

    let [_, huge] = values();
    assert_eq!(read(&start(builder(directory.path()), &changed)), [BigUint::ZERO, huge]);
}

#[test]
fn damaged_files_are_discarded_whole() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes[0] ^= 1,
        |bytes| bytes.truncate(bytes.len() - 1),
        |bytes| *bytes.last_mut().unwrap() ^= 1,
        Vec::clear,
    ];
    for damage in damages {
        let directory = saved();
        let file = directory.path().join("registers");
        let mut bytes = fs::read(&file).unwrap();
        damage(&mut bytes);
        fs::write(&file, bytes).unwrap();

        assert_eq!(read(&start(builder(directory.path()), JSON)), [BigUint::ZERO; 2]);
    }
}

#[test]
fn the_registers_of_another_switch_or_an_earlier_boot_are_discarded() {
    let directory = saved();
    let other = Switch::builder(DEVICE + 1, CPU_PORT).state_directory(directory.path().to_owned());
    assert_eq!(read(&start(other, JSON)), [BigUint::ZERO; 2]);

    let directory = saved();
    let file = directory.path().join("registers");
    let mut bytes = fs::read(&file).unwrap();
    let boot_id = fs::read("/proc/sys/kernel/random/boot_id").unwrap();
    let position = bytes.windows(8).position(|window| window == &boot_id[..8]).unwrap();
    bytes[position] = b'x';
    fs::write(&file, bytes).unwrap();
    assert_eq!(read(&start(builder(directory.path()), JSON)), [BigUint::ZERO; 2]);
}

#[test]
fn two_switches_cannot_share_a_directory() {
    let directory = tempfile::tempdir().unwrap();
    let _first = builder(directory.path()).start().unwrap();

    let Err(error) = builder(directory.path()).start() else { panic!("the second one has started") };
    assert!(error.to_string().contains("another switch keeps its state there"), "{error}");
}

#[tokio::test]
async fn only_a_reconciling_controller_gets_the_saved_registers() {
    for (action, expected) in [(Action::ReconcileAndCommit, values()), (Action::VerifyAndCommit, [BigUint::ZERO; 2])] {
        let directory = saved();
        let rig = Rig::of(builder(directory.path())).await;
        let mut controller = rig.connect().await;
        controller.arbitrate(1).await.unwrap();

        let config =
            ForwardingPipelineConfig { p4info: Some(P4Info::default()), p4_device_config: JSON.into(), cookie: None };
        controller.set_pipeline(action, Some(config)).await.unwrap();
        assert_eq!(read(&rig.switch), expected, "{action:?}");
    }
}
