//! Records when a copy was verified, and which inodes the next transfer has to repair.

use prost::Message;
use rustix::time::ClockId;

use super::CopyStore;
use super::record::{ReadSource, decode_record, encode_record, read_file};
use crate::error::{Result, file_error};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyHealth {
    /// The end of the last complete verification, in seconds since 1970. `None` if the copy lacks checksums.
    pub verified_at: Option<u64>,
    /// The number of files that are known to be damaged, and are not yet repaired.
    pub damaged_files: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct HealthRecord {
    #[prost(uint64, optional, tag = "1")]
    pub verified_at: Option<u64>,
    /// The last complete verification has read each object whose ctime is older than this.
    #[prost(uint64, optional, tag = "2")]
    pub verification_started_at: Option<u64>,
    /// In ascending order.
    #[prost(uint64, repeated, tag = "3")]
    pub damaged_ids: Vec<u64>,
}

/// Returns the seconds since 1970 by the clock of file times. [`sys::unix_now`] can be ahead of the ctime of a file that is changed later.
pub fn now_seconds() -> u64 {
    rustix::time::clock_gettime(ClockId::RealtimeCoarse).tv_sec.try_into().unwrap_or_default()
}

impl CopyStore {
    /// Reads only small files, writes nothing, and needs no lock. Fails if [`Self::read_info`] fails.
    pub fn read_health(&self) -> Result<CopyHealth> {
        let Some(info) = self.read_info()? else { return Ok(CopyHealth::default()) };
        let record = self.read_health_record()?;
        Ok(CopyHealth {
            verified_at: record.verified_at.filter(|_| info.has_checksums),
            damaged_files: record.damaged_ids.len() as u64,
        })
    }

    /// A copy whose record is lost counts as never verified. The next verification finds its damage again.
    pub(crate) fn read_health_record(&self) -> Result<HealthRecord> {
        let file = read_file(&self.path.join("health"), ReadSource::Cache)?;
        Ok(file.and_then(|file| decode_record(&file.bytes)).unwrap_or_default())
    }

    /// Writes only if the record changes.
    pub(crate) fn update_health(&self, change: impl FnOnce(&mut HealthRecord)) -> Result<()> {
        let (path, previous) = (self.path.join("health"), self.read_health_record()?);
        let mut record = previous.clone();
        change(&mut record);
        record.damaged_ids.sort_unstable();
        record.damaged_ids.dedup();
        if record == previous {
            return Ok(());
        }
        if record.damaged_ids.len() > previous.damaged_ids.len() {
            let (path, damaged_files) = (self.path.display(), record.damaged_ids.len());
            tracing::warn!(%path, damaged_files, "found damage in copy");
        }
        sys::write_atomic(&path, &encode_record(&record)).map_err(file_error("write", &path))
    }

    pub(crate) fn record_damage(&self, ids: Vec<u64>) -> Result<()> {
        if ids.is_empty() { Ok(()) } else { self.update_health(|record| record.damaged_ids.extend(ids)) }
    }
}
