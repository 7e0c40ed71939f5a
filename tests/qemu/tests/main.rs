//! Tests of card images. The names of the tests for the board `qemu-x86_64` begin with `x86_`.

mod backups;
mod boards;
mod boot;
mod cgroup_v2;
mod cluster;
mod data_disk;
mod hardware;
mod manual;
mod memory;
mod pi4;
mod pi5;
mod power;
mod raspberry_pi_kernel;
mod release;
mod settings;
mod slots;
mod upgrade;
mod volume_sizes;
mod walk;
mod x86;
