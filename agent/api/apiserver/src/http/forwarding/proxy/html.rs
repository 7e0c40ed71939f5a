//! Rewrites the links of proxied HTML pages while they are streamed. The list of tags and attributes is
//! upstream's.
//!
//! The crate `lol_html` would add an engine for CSS selectors, only for `kubectl proxy`.

use axum::body::{Body, Bytes};
use flate2::Compression;
use flate2::write::{GzEncoder, MultiGzDecoder};
use futures::StreamExt;
use http::{HeaderValue, Response, StatusCode, header};
use std::io::{self, Write};
use std::ops::Range;

/// Attributes that contain a URL, by tag.
const URL_ATTRIBUTES: [(&str, &[&str]); 25] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];
/// Elements whose content is text up to their end tag.
const RAW_TEXT_ELEMENTS: [&str; 8] =
    ["iframe", "noembed", "noframes", "script", "style", "textarea", "title", "xmp"];
/// Longer tags are not rewritten.
const MAX_TAG_BYTES: usize = 64 << 10;
/// Bytes of a page that are rewritten before other tasks can run.
const MAX_CHUNK_BYTES: usize = 16 << 10;
/// Bytes of a gzip page that are rewritten before other tasks can run. They may decompress to a thousand
/// times their size.
const MAX_GZIP_CHUNK_BYTES: usize = 1 << 10;

/// Replaces the links in an HTML response by what `rewrite` returns; `None` keeps a link. Other media types,
/// and encodings other than gzip, are returned unchanged.
pub fn rewrite_links(
    response: Response<Body>,
    rewrite: impl Fn(&str) -> Option<String> + Send + 'static,
) -> Response<Body> {
    let header = |name| response.headers().get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let media_type = header(header::CONTENT_TYPE).unwrap_or_default().split(';').next().unwrap_or_default();
    let gzip = match header(header::CONTENT_ENCODING).unwrap_or_default() {
        "" | "identity" => false,
        "gzip" => true,
        _ => return response,
    };
    let has_body = !matches!(response.status(), StatusCode::SWITCHING_PROTOCOLS | StatusCode::NOT_MODIFIED);
    if !media_type.trim().eq_ignore_ascii_case("text/html") || !has_body {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    let page = PageRewriter { links: LinkRewriter::new(rewrite), gzip: gzip.then(GzipTranscoder::default) };
    let max_chunk = if gzip { MAX_GZIP_CHUNK_BYTES } else { MAX_CHUNK_BYTES };
    let start = (body.into_data_stream(), Bytes::new(), Some(page));
    let chunks = futures::stream::unfold(start, move |(mut body, mut pending_bytes, page)| async move {
        let mut page = page?;
        if pending_bytes.is_empty() {
            pending_bytes = match body.next().await {
                Some(Ok(bytes)) => bytes,
                Some(Err(error)) => return Some((Err(io::Error::other(error)), (body, pending_bytes, None))),
                None => return Some((page.finish(), (body, pending_bytes, None))),
            };
        } else {
            tokio::task::yield_now().await;
        }
        let chunk = pending_bytes.split_to(pending_bytes.len().min(max_chunk));
        let output = page.push(&chunk, pending_bytes.is_empty());
        let page = output.is_ok().then_some(page);
        Some((output, (body, pending_bytes, page)))
    });
    Response::from_parts(parts, Body::from_stream(chunks))
}

/// Rewrites one page, and decompresses and compresses it if necessary.
struct PageRewriter<F> {
    links: LinkRewriter<F>,
    gzip: Option<GzipTranscoder>,
}

/// Decompresses the input and compresses the output.
struct GzipTranscoder {
    decoder: MultiGzDecoder<Vec<u8>>,
    encoder: GzEncoder<Vec<u8>>,
}

impl Default for GzipTranscoder {
    fn default() -> Self {
        let encoder = GzEncoder::new(Vec::new(), Compression::fast());
        Self { decoder: MultiGzDecoder::new(Vec::new()), encoder }
    }
}

impl<F: Fn(&str) -> Option<String>> PageRewriter<F> {
    /// Rewrites the next chunk. With `flush`, clients can decompress all output so far.
    fn push(&mut self, chunk: &[u8], flush: bool) -> io::Result<Vec<u8>> {
        let Some(GzipTranscoder { decoder, encoder }) = &mut self.gzip else {
            return Ok(self.links.push(chunk));
        };
        decoder.write_all(chunk)?;
        decoder.flush()?;
        encoder.write_all(&self.links.push(&std::mem::take(decoder.get_mut())))?;
        if flush {
            encoder.flush()?;
        }
        Ok(std::mem::take(encoder.get_mut()))
    }

    /// Returns the remaining output after the end of the body.
    fn finish(mut self) -> io::Result<Vec<u8>> {
        let Some(GzipTranscoder { mut decoder, mut encoder }) = self.gzip.take() else {
            return Ok(self.links.finish());
        };
        decoder.try_finish()?;
        encoder.write_all(&self.links.push(decoder.get_ref()))?;
        encoder.write_all(&self.links.finish())?;
        encoder.finish()
    }
}

/// The syntactic context of the next byte.
#[derive(Clone, Copy)]
enum HtmlContext {
    Text,
    Comment,
    /// Text inside this element.
    RawText(&'static str),
}

/// Rewrites the links in HTML that arrives in chunks.
pub(crate) struct LinkRewriter<F> {
    /// The start of a tag or marker whose end has not arrived yet.
    incomplete: Vec<u8>,
    content: HtmlContext,
    rewrite: F,
}

impl<F: Fn(&str) -> Option<String>> LinkRewriter<F> {
    pub fn new(rewrite: F) -> Self {
        Self { incomplete: Vec::new(), content: HtmlContext::Text, rewrite }
    }

    pub fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.incomplete);
        input.extend_from_slice(chunk);
        let (mut out, mut offset) = (Vec::with_capacity(input.len()), 0);
        while let Some(length) = self.rewrite_next_part(&input[offset..], &mut out) {
            offset += length;
        }
        self.incomplete = input.split_off(offset);
        out
    }

    pub fn finish(self) -> Vec<u8> {
        self.incomplete
    }

    /// Writes the next part of the input and returns its length. Returns `None` if more input is needed.
    fn rewrite_next_part(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let (length, content) = match self.content {
            HtmlContext::Comment => match find_ignoring_case(input, b"-->") {
                Some(index) => (index + 3, HtmlContext::Text),
                None => (input.len().saturating_sub(2), HtmlContext::Comment),
            },
            HtmlContext::RawText(tag) => match find_ignoring_case(input, format!("</{tag}").as_bytes()) {
                Some(index) => (index + 2 + tag.len(), HtmlContext::Text),
                None => (input.len().saturating_sub(1 + tag.len()), self.content),
            },
            HtmlContext::Text => match input.iter().position(|byte| *byte == b'<') {
                Some(0) => return self.rewrite_tag(input, out),
                Some(index) => (index, HtmlContext::Text),
                None => (input.len(), HtmlContext::Text),
            },
        };
        out.extend_from_slice(&input[..length]);
        self.content = content;
        (length > 0).then_some(length)
    }

    /// Same as `rewrite_next_part` for input that starts with `<`.
    fn rewrite_tag(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        if b"<!--".starts_with(&input[..input.len().min(4)]) {
            input.get(3)?;
            // `<!-->` is a complete comment, so the end of the comment may start right after `<!`.
            out.extend_from_slice(b"<!");
            self.content = HtmlContext::Comment;
            return Some(2);
        }
        if !input.get(1)?.is_ascii_alphabetic() {
            out.push(b'<');
            return Some(1);
        }
        // Without this limit, a page with many `<` would be scanned from each of them to its end.
        let input = &input[..input.len().min(MAX_TAG_BYTES)];
        let Some(tag) = StartTag::parse(input) else {
            if input.len() < MAX_TAG_BYTES {
                return None;
            }
            out.extend_from_slice(input);
            return Some(input.len());
        };
        let is_tag = |name: &str| tag.name.eq_ignore_ascii_case(name.as_bytes());
        let links = URL_ATTRIBUTES.iter().find(|(name, _)| is_tag(name)).map_or(&[][..], |(_, links)| links);
        let mut copied_end = 0;
        for (name, value) in &tag.attributes {
            let is_link = links.iter().any(|link| name.eq_ignore_ascii_case(link.as_bytes()));
            let old = std::str::from_utf8(&input[value.clone()]).ok().filter(|_| is_link);
            if let Some(new) = old.and_then(&self.rewrite) {
                out.extend_from_slice(&input[copied_end..value.start]);
                out.extend(new.replace('"', "&quot;").replace('\'', "&#39;").bytes());
                copied_end = value.end;
            }
        }
        out.extend_from_slice(&input[copied_end..tag.length]);
        if let Some(name) = RAW_TEXT_ELEMENTS.into_iter().find(|name| is_tag(name)) {
            self.content = HtmlContext::RawText(name);
        }
        Some(tag.length)
    }
}

/// Finds a text, ignoring ASCII case.
fn find_ignoring_case(input: &[u8], text: &[u8]) -> Option<usize> {
    input.windows(text.len()).position(|window| window.eq_ignore_ascii_case(text))
}

struct StartTag<'i> {
    name: &'i [u8],
    /// Names of the attributes, and the positions of their values.
    attributes: Vec<(&'i [u8], Range<usize>)>,
    length: usize,
}

impl<'i> StartTag<'i> {
    /// Parses a start tag (HTML standard, 13.2.5). Returns `None` if it is incomplete.
    fn parse(input: &'i [u8]) -> Option<Self> {
        let find_end = |start: usize, is_end: &dyn Fn(u8) -> bool| {
            Some(start + input.get(start..)?.iter().position(|byte| is_end(*byte))?)
        };
        let skip_space = |start| find_end(start, &|byte| !byte.is_ascii_whitespace());
        let mut offset = find_end(1, &|byte| byte.is_ascii_whitespace() || b"/>".contains(&byte))?;
        let mut tag = Self { name: &input[1..offset], attributes: Vec::new(), length: 0 };
        loop {
            offset = find_end(offset, &|byte| !byte.is_ascii_whitespace() && byte != b'/')?;
            if input[offset] == b'>' {
                tag.length = offset + 1;
                return Some(tag);
            }
            let name_start = offset;
            offset = find_end(offset + 1, &|byte| byte.is_ascii_whitespace() || b"/>=".contains(&byte))?;
            let name = &input[name_start..offset];
            let equals = skip_space(offset)?;
            if input[equals] != b'=' {
                continue;
            }
            offset = skip_space(equals + 1)?;
            let quote = input[offset];
            let value = if matches!(quote, b'"' | b'\'') {
                offset + 1..find_end(offset + 1, &|byte| byte == quote)?
            } else {
                offset..find_end(offset, &|byte| byte.is_ascii_whitespace() || byte == b'>')?
            };
            offset = value.end + usize::from(matches!(quote, b'"' | b'\''));
            tag.attributes.push((name, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_rewriter() -> LinkRewriter<impl Fn(&str) -> Option<String>> {
        LinkRewriter::new(|url: &str| url.starts_with('/').then(|| format!("/p{url}")))
    }

    const TEST_PAGE: &str = r#"<!DOCTYPE html><HTML><head><base href="/"><title><a href="/no"></title>
<!-- <a href="/no"> --><link rel=icon href=/icon.png><script src='/a.js'>"<a href='/no'>"</script></head>
<body data-url="/no" background = "/b"><a class=x href="/x?a=1&amp;b=2" title="a > b">/x</a> 1 < 2 <IMG SRC="/i"/>
<a href="other">x</a><a href="//host/x"><!--><a href="/y" href>y</a><form action="/f" method=post><p href="/no">"#;

    #[test]
    fn links_are_rewritten_and_nothing_else() {
        let mut expected =
            TEST_PAGE.replace("=\"/", "=\"/p/").replace("=/icon", "=/p/icon").replace("'/a.js", "'/p/a.js");
        expected = expected.replace("/p/no", "/no").replace("= \"/b", "= \"/p/b");
        // Each chunk size splits the page at different places.
        for size in 1..=TEST_PAGE.len() {
            let mut rewriter = test_rewriter();
            let mut out: Vec<u8> =
                TEST_PAGE.as_bytes().chunks(size).flat_map(|chunk| rewriter.push(chunk)).collect();
            out.extend(rewriter.finish());
            assert_eq!(String::from_utf8(out).unwrap(), expected, "{size}");
        }
    }

    #[test]
    fn incomplete_html_is_returned_unchanged() {
        for page in ["<a href=\"/x", "<", "<!-- x", "<script>x</scrip", "<!-", "<a", "a<b"] {
            let mut rewriter = test_rewriter();
            let mut out = rewriter.push(page.as_bytes());
            out.extend(rewriter.finish());
            assert_eq!(String::from_utf8(out).unwrap(), page);
        }
        let mut rewriter = test_rewriter();
        let long_tag = format!("<a {}", "x".repeat(MAX_TAG_BYTES));
        assert_eq!(rewriter.push(long_tag.as_bytes()), long_tag.as_bytes());
    }

    #[test]
    fn repeated_incomplete_tags_are_not_buffered() {
        let page = "<a ".repeat(MAX_TAG_BYTES);
        let mut rewriter = test_rewriter();
        let out = rewriter.push(page.as_bytes());
        assert!(page.len() - out.len() < MAX_TAG_BYTES, "only {} bytes were passed on", out.len());
        assert_eq!([out, rewriter.finish()].concat(), page.as_bytes());
    }

    #[tokio::test]
    async fn large_gzip_page_is_rewritten_in_chunks() {
        let page = vec![b' '; 16 << 20];
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&page).unwrap();
        let gzip_page = encoder.finish().unwrap();
        let expected = gzip_page.len().div_ceil(MAX_GZIP_CHUNK_BYTES);
        let response = Response::builder()
            .header(header::CONTENT_TYPE, "text/html")
            .header(header::CONTENT_ENCODING, "gzip")
            .body(Body::from(gzip_page))
            .unwrap();
        let output_stream = rewrite_links(response, |_| None).into_body().into_data_stream();
        let chunks: Vec<Bytes> = output_stream.map(Result::unwrap).collect().await;
        assert!(chunks.len() >= expected, "{} pieces instead of {expected}", chunks.len());
        let mut decoder = MultiGzDecoder::new(Vec::new());
        decoder.write_all(&chunks.concat()).unwrap();
        assert!(decoder.finish().unwrap() == page);
    }

    #[test]
    fn gzip_page_stays_compressed() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(b"<a href=\"/x\">").unwrap();
        let gzip_page = encoder.finish().unwrap();
        let mut page = PageRewriter { links: test_rewriter(), gzip: Some(GzipTranscoder::default()) };
        let mut out: Vec<u8> =
            gzip_page.chunks(7).flat_map(|chunk| page.push(chunk, true).unwrap()).collect();
        out.extend(page.finish().unwrap());
        let mut decoder = MultiGzDecoder::new(Vec::new());
        decoder.write_all(&out).unwrap();
        assert_eq!(decoder.finish().unwrap(), b"<a href=\"/p/x\">");
    }
}
