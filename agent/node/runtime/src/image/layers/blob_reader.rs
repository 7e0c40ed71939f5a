//! Lets the `unpack` helper read the blob of a layer while the agent still downloads it. The agent writes the blob to
//! a file, and tells the helper through a pipe when more of it can be read.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;

/// The messages in the pipe. If it ends without `BLOB_COMPLETE`, the download has failed.
const MORE_DATA: u8 = 0;
const BLOB_COMPLETE: u8 = 1;

/// How much data has to arrive before the helper is told, unless the blob is complete.
const MIN_NEW_BYTES: u64 = 256 << 10;

/// How much of a blob is in its file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlobProgress {
    pub(crate) written_bytes: u64,
    /// Whether the blob is complete, and its digest is verified.
    pub(crate) is_complete: bool,
}

/// The file of a blob, which may still be downloaded.
#[derive(Debug)]
pub(crate) struct BlobFile {
    pub(crate) path: PathBuf,
    /// Closed early if the download fails.
    pub(crate) progress: watch::Receiver<BlobProgress>,
}

impl BlobFile {
    /// A file that is complete.
    pub(crate) fn complete(path: PathBuf) -> Self {
        let (_, progress) = watch::channel(BlobProgress { written_bytes: 0, is_complete: true });
        Self { path, progress }
    }
}

/// Passes the progress of a download on to a [`BlobReader`], until the blob is complete or the download has failed.
pub(crate) async fn send_progress(
    mut progress: watch::Receiver<BlobProgress>,
    mut pipe: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut announced_bytes = 0;
    loop {
        let has_news = |p: &BlobProgress| p.is_complete || p.written_bytes >= announced_bytes + MIN_NEW_BYTES;
        let Ok(current) = progress.wait_for(has_news).await.map(|p| *p) else { return Ok(()) };
        if current.is_complete {
            return pipe.write_all(&[BLOB_COMPLETE]).await;
        }
        announced_bytes = current.written_bytes;
        pipe.write_all(&[MORE_DATA]).await?;
    }
}

/// Reads a blob to its end, and waits for data that has not been downloaded yet.
pub(crate) struct BlobReader<P> {
    file: File,
    /// The messages of [`send_progress`].
    pipe: P,
    is_complete: bool,
}

impl<P: Read> BlobReader<P> {
    /// Waits until enough of the blob has arrived to recognize its format.
    pub(crate) fn open(file: File, pipe: P) -> io::Result<Self> {
        let mut reader = Self { file, pipe, is_complete: false };
        reader.wait_for_data()?;
        Ok(reader)
    }

    fn wait_for_data(&mut self) -> io::Result<()> {
        let mut message = [0];
        self.pipe.read_exact(&mut message).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::new(e.kind(), "the download has failed"),
            _ => e,
        })?;
        self.is_complete = message == [BLOB_COMPLETE];
        Ok(())
    }
}

impl<P: Read> Read for BlobReader<P> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let n = self.file.read(buf)?;
            if n > 0 || buf.is_empty() || self.is_complete {
                return Ok(n);
            }
            self.wait_for_data()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn blob_is_read_while_its_file_grows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blob");
        let mut file = File::create(&path).unwrap();
        let (pipe, mut agent) = io::pipe().unwrap();
        let blob = File::open(&path).unwrap();
        let content = std::thread::spawn(move || io::read_to_string(BlobReader::open(blob, pipe)?));
        for part in ["one, ", "two, ", "three"] {
            file.write_all(part.as_bytes()).unwrap();
            agent.write_all(&[MORE_DATA]).unwrap();
        }
        assert!(!content.is_finished());
        agent.write_all(&[BLOB_COMPLETE]).unwrap();
        assert_eq!(content.join().unwrap().unwrap(), "one, two, three");
    }

    #[test]
    fn incomplete_blob_is_not_read_as_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blob");
        std::fs::write(&path, "part").unwrap();
        let mut reader = BlobReader::open(File::open(&path).unwrap(), &[MORE_DATA][..]).unwrap();
        let error = reader.read_to_end(&mut Vec::new()).unwrap_err();
        assert_eq!(error.to_string(), "the download has failed");
    }

    #[tokio::test]
    async fn progress_is_sent_until_the_download_ends() {
        for (is_complete, expected) in [(true, &[MORE_DATA, BLOB_COMPLETE][..]), (false, &[MORE_DATA])] {
            let (sender, progress) = watch::channel(BlobProgress::default());
            let (pipe, mut helper) = tokio::io::duplex(16);
            let task = tokio::spawn(send_progress(progress, pipe));
            // The helper is not told about a few bytes.
            for written_bytes in [1, MIN_NEW_BYTES, MIN_NEW_BYTES + 1] {
                sender.send_replace(BlobProgress { written_bytes, is_complete: false });
                tokio::task::yield_now().await;
            }
            if is_complete {
                sender.send_replace(BlobProgress { written_bytes: MIN_NEW_BYTES + 2, is_complete });
            }
            drop(sender);
            task.await.unwrap().unwrap();
            let mut messages = Vec::new();
            tokio::io::AsyncReadExt::read_to_end(&mut helper, &mut messages).await.unwrap();
            assert_eq!(messages, expected);
        }
    }
}
