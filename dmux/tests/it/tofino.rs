//! A gateway on a Tofino, as docs/guide/tofino.md sets it up.

mod on_an_old_switch;
mod on_the_model;
mod on_the_stand_in;

use std::path::Path;

use crate::support::manual;
use crate::support::namespace::ip;

const PAGE: &str = "guide/tofino.md";

/// The guide's command that begins with these words, without its prompt.
pub(crate) fn guide_command(start: &str) -> &'static str {
    let mut commands = manual(PAGE).lines().filter_map(|line| Some(line.split_once("# ")?.1));
    commands.find(|command| command.starts_with(start)).unwrap_or_else(|| panic!("the guide has no `{start}`"))
}

/// The guide's `controller.toml`.
pub(crate) fn guide_configuration() -> &'static str {
    toml_example(0)
}

/// The same with the guide's changes for the model.
fn configuration_for_the_model() -> String {
    let patient_arp = "arp_timeout_ms = 5000";
    assert!(manual(PAGE).contains(patient_arp));
    guide_configuration().replace("mtu = 1500", &format!("mtu = 1500, {patient_arp}")) + toml_example(1)
}

fn toml_example(number: usize) -> &'static str {
    let rest = manual(PAGE).split("```toml\n").nth(number + 1).expect("an example");
    rest.split_once("```").expect("its end").0
}

/// Makes the interface that the chip's kernel module would make for the CPU port. Its peer `chip` stands for the chip.
pub(crate) fn add_cpu_interface() {
    ip("link add bf_pci0 type veth peer name chip");
    ip("link set chip up");
    ip("link set bf_pci0 up");
}

/// Copies the compiled program to `dir/tofino-configs`.
pub(crate) fn copy_program(dir: &Path) {
    let copies = dir.join("tofino-configs");
    std::fs::create_dir(&copies).unwrap();
    for extension in ["p4info.txtpb", "bfrt.json", "context.json", "tofino.bin"] {
        let original = format!("{}.{extension}", dmux_tofino_testing::PROGRAM);
        std::fs::copy(original, copies.join(format!("gateway.{extension}"))).unwrap();
    }
}
