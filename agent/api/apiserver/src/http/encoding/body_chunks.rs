//! Sends large bodies in chunks, compressed if the client accepts it.

use axum::body::Body;
use flate2::{Compression, write::GzEncoder};
use std::io::{self, Read, Write};

/// Returns a body with these chunks. Other tasks can run after each chunk, also after an empty one, because
/// hyper would otherwise read on as long as the client does.
pub(in crate::http) fn body_from_chunks(
    chunks: impl Iterator<Item = io::Result<Vec<u8>>> + Send + 'static,
) -> Body {
    Body::from_stream(futures::stream::unfold(chunks, |mut chunks| async move {
        loop {
            tokio::task::yield_now().await;
            let chunk = chunks.next()?;
            if !chunk.as_ref().is_ok_and(Vec::is_empty) {
                return Some((chunk, chunks));
            }
        }
    }))
}

/// Compresses a body chunk by chunk. A compressed chunk is empty while the compressor collects more input.
pub(in crate::http) struct GzipChunks<P> {
    pieces: P,
    /// `None` after the last chunk.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<P> GzipChunks<P> {
    pub fn new(pieces: P) -> Self {
        Self { pieces, encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())) }
    }
}

impl<P: Iterator<Item = io::Result<Vec<u8>>>> Iterator for GzipChunks<P> {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        let encoder = self.encoder.as_mut()?;
        let Some(chunk) = self.pieces.next() else { return self.encoder.take().map(GzEncoder::finish) };
        if let Err(error) = chunk.and_then(|bytes| encoder.write_all(&bytes)) {
            self.encoder = None;
            return Some(Err(error));
        }
        Some(Ok(std::mem::take(encoder.get_mut())))
    }
}

/// Splits the output of a reader into chunks.
pub(in crate::http) struct ReaderChunks<R>(pub R);

impl<R: io::Read> Iterator for ReaderChunks<R> {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        const CHUNK_BYTES: u64 = 64 << 10;
        let mut chunk = Vec::new();
        match self.0.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk) {
            Ok(0) => None,
            result => Some(result.map(|_| chunk)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::MultiGzDecoder;
    use http_body_util::BodyExt;

    #[tokio::test]
    async fn other_tasks_can_run_after_each_compressed_piece() {
        const PIECE: [u8; 1024] = [b'a'; 1024];
        let pieces = || std::iter::repeat_n(PIECE, 10).map(|piece| Ok(piece.to_vec()));
        assert_eq!(GzipChunks::new(pieces()).count(), 11, "one for each piece, and the end");
        let body = body_from_chunks(GzipChunks::new(pieces())).collect().await.unwrap().to_bytes();
        let mut decompressed_body = Vec::new();
        MultiGzDecoder::new(&*body).read_to_end(&mut decompressed_body).unwrap();
        assert_eq!(decompressed_body, PIECE.repeat(10));
    }
}
