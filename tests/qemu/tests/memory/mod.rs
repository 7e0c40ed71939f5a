//! Fills the memory of a card, whose swap is zram. The steps are functions in `steps.sh`, which run on the card.

use anyhow::Result;
use qemu::guest_checks::{MINUTE, enable_master, load_hello_image, wait_for_network, with_output_on_error};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_card_compresses_idle_pods_and_evicts_a_leak() -> Result<()> {
    let mut guest = Guest::new("x86-memory", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    // With 1 GB, a development build is too large to lock its code, and would stall where a release does not.
    guest.add_qemu_arguments(&["-m", "2048"]);
    guest.power_on()?;
    guest.wait_for_shell()?;
    wait_for_network(&mut guest)?;
    enable_master(&mut guest)?;
    load_hello_image(&mut guest)?;
    guest.write_file("/root/steps.sh", include_str!("steps.sh"))?;
    for step in [
        "occupy_extra_memory",
        "check_protection",
        "start_pods",
        "check_idle_pods_exceed_the_memory",
        "check_limit_includes_compressed_pages",
        "check_only_the_leak_is_evicted",
        "check_leak_is_contained_without_the_agent",
        "check_swap_file_ends_swapping",
        "check_setting_ends_swapping",
    ] {
        let result = guest.run_successfully(&format!("bash /root/steps.sh {step} </dev/null"), 15 * MINUTE);
        with_output_on_error(result, &mut guest, "journalctl -u bramble --no-pager | tail -n 40")?;
    }
    Ok(())
}
