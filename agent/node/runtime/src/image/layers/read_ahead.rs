//! Reads a stream on a thread of its own. So one processor decompresses a layer while another one hashes and writes
//! its files.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{self, Receiver, SyncSender};

const BLOCK_BYTES: usize = 256 << 10;
/// Number of blocks that wait for their reader. Together they have to fit into the memory of a small node.
const MAX_WAITING_BLOCKS: usize = 4;

/// The content of a stream that another thread reads.
pub(crate) struct ReadAhead {
    blocks: Receiver<io::Result<Vec<u8>>>,
    current_block: Cursor<Vec<u8>>,
}

impl ReadAhead {
    /// Starts the thread. `open` runs there, so the stream need not be `Send`.
    pub(crate) fn start<R: Read + 'static>(
        open: impl FnOnce() -> io::Result<R> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, blocks) = mpsc::sync_channel(MAX_WAITING_BLOCKS);
        let read_stream = move || {
            if let Err(error) = open().and_then(|stream| send_blocks(stream, &sender)) {
                // This fails if the reader was dropped.
                let _ = sender.send(Err(error));
            }
        };
        std::thread::Builder::new().name("read-ahead".to_owned()).spawn(read_stream)?;
        Ok(Self { blocks, current_block: Cursor::default() })
    }
}

fn send_blocks(mut stream: impl Read, blocks: &SyncSender<io::Result<Vec<u8>>>) -> io::Result<()> {
    loop {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        stream.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.is_empty() || blocks.send(Ok(block)).is_err() {
            return Ok(());
        }
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let n = self.current_block.read(buf)?;
            if n > 0 || buf.is_empty() {
                return Ok(n);
            }
            // The thread closes the channel at the end of the stream.
            let Ok(block) = self.blocks.recv() else { return Ok(0) };
            self.current_block = Cursor::new(block?);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_and_errors_arrive_in_order() {
        let content: Vec<u8> = (0..BLOCK_BYTES * 6 + 5).map(|i| (i % 251) as u8).collect();
        let source = content.clone();
        let mut stream = ReadAhead::start(move || Ok(Cursor::new(source))).unwrap();
        let mut read_content = Vec::new();
        stream.read_to_end(&mut read_content).unwrap();
        assert!(read_content == content);

        let mut stream = ReadAhead::start(|| Err::<io::Empty, _>(io::Error::other("damaged"))).unwrap();
        assert_eq!(stream.read(&mut [0; 10]).unwrap_err().to_string(), "damaged");
        assert_eq!(stream.read(&mut [0; 10]).unwrap(), 0);
    }
}
