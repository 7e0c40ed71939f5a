//! Reads the hardware random number generator, and looks for the output of a broken one.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use super::read_attribute;
use crate::commands::machine::check::CheckResult;

const NAME: &str = "random";
const SAMPLE_BYTES: usize = 4096;
/// Of the sample's 32768 bits, half are ones, with a standard deviation of 91. This allows seven times as much.
const MAX_BIAS_BITS: u32 = 640;
const BLOCK_BYTES: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(15);
const REMEDY: &str = "report this, since the node's keys depend on it";

pub(super) async fn test_random_numbers(root: &Path) -> CheckResult {
    let generator = read_attribute(&root.join("sys/class/misc/hw_random/rng_current"));
    let Some(generator) = generator.filter(|name| name != "none") else {
        return CheckResult::unknown(NAME, "the kernel reports no hardware generator");
    };
    let device = root.join("dev/hwrng");
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // The read of a broken generator never ends, and the runtime would wait for a thread of its own at the exit.
    std::thread::spawn(move || {
        let mut sample = vec![0; SAMPLE_BYTES];
        let result = File::open(device).and_then(|mut file| file.read_exact(&mut sample));
        let _ = sender.send(result.map(|()| sample));
    });
    match tokio::time::timeout(READ_TIMEOUT, receiver).await {
        Ok(Ok(Ok(sample))) if looks_random(&sample) => {
            CheckResult::ok(NAME, format!("{generator} gave {SAMPLE_BYTES} bytes without bias or repetition"))
        }
        Ok(Ok(Ok(_))) => {
            CheckResult::warning(NAME, format!("the bytes of {generator} are not random"), REMEDY)
        }
        Ok(Ok(Err(error))) => CheckResult::unknown(NAME, format!("{generator} cannot be read: {error}")),
        Ok(Err(_)) | Err(_) => CheckResult::warning(NAME, format!("{generator} does not answer"), REMEDY),
    }
}

fn looks_random(sample: &[u8]) -> bool {
    let ones: u32 = sample.iter().map(|byte| byte.count_ones()).sum();
    let zeros: u32 = sample.iter().map(|byte| byte.count_zeros()).sum();
    let distinct_blocks: BTreeSet<&[u8]> = sample.chunks(BLOCK_BYTES).collect();
    ones.abs_diff(zeros) / 2 <= MAX_BIAS_BITS && distinct_blocks.len() == sample.len().div_ceil(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_and_repeating_generators_are_found() {
        let mut sample = vec![0; SAMPLE_BYTES];
        File::open("/dev/urandom").unwrap().read_exact(&mut sample).unwrap();
        assert!(looks_random(&sample));
        assert!(!looks_random(&sample[..SAMPLE_BYTES / 2].repeat(2)));
        assert!(!looks_random(&sample.iter().map(|byte| byte | 1).collect::<Vec<_>>()));
        assert!(!looks_random(&[0x55; SAMPLE_BYTES]));
    }
}
