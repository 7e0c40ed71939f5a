//! Partitions and file systems of a card.

pub mod boot_files;
pub(crate) mod boot_partition;
pub mod card_image;
pub mod ext4;
pub mod fat;
pub mod initramfs;
pub mod slot_size;
pub mod squashfs;
#[cfg(test)]
pub(crate) mod test_card;
