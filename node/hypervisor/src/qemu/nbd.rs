//! A minimal NBD client that reads or writes a disk exported by QEMU over a socket.
//!
//! It supports fixed newstyle negotiation, structured replies and one metadata context: a dirty
//! bitmap, or else the allocation. See <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>.
//!
//! The server is untrusted, because a guest may have compromised QEMU. Memory use is bounded by the
//! size of the request, so a malicious reply can at worst yield wrong disk data.

use super::super::disk::{DiskExport, Extents, PIECE, chunk_range};
use berth_model::Bytes;
use std::io;
use std::ops::Range;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};

const GREETING: [u8; 16] = *b"NBDMAGICIHAVEOPT";
/// `NBD_FLAG_C_FIXED_NEWSTYLE | NBD_FLAG_C_NO_ZEROES`.
const CLIENT_FLAGS: u32 = 3;
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REQUEST: u32 = 0x2560_9513;
const CHUNK: u32 = 0x668e_33ef;
const SIMPLE_REPLY: u32 = 0x6744_6698;

const GO: u32 = 7;
const STRUCTURED_REPLIES: u32 = 8;
const SET_CONTEXT: u32 = 10;
const ACKNOWLEDGED: u32 = 1;
/// `NBD_REP_INFO`. Like `CONTEXT`, it is a type of option reply that the server sends before its
/// final acknowledgement.
const INFO: u32 = 3;
const CONTEXT: u32 = 4;
const INFO_EXPORT: [u8; 2] = [0, 0];
/// Maximum size of an option reply. No option that this client sends has a longer reply.
const REPLY_MAX: u32 = 4096;

const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const BLOCK_STATUS: u16 = 7;

const REPLY_FLAG_DONE: u16 = 1;
const REPLY_TYPE_NONE: u16 = 0;
const DATA: u16 = 1;
const HOLE: u16 = 2;
const EXTENTS: u16 = 5;
const ERROR: u16 = 1 << 15;
const DIRTY: u32 = 1;
const READS_AS_ZEROS: u32 = 2;
/// Maximum number of bytes covered by one block status request.
const STATUS_MAX: u64 = (1 << 32) - PIECE;

/// A connection to an exported disk.
#[derive(Debug)]
pub struct NbdClient<S> {
    stream: BufReader<S>,
    size: Bytes,
    context: u32,
    has_bitmap: bool,
    requests: u64,
}

/// Header of a structured reply chunk. The payload has not been read yet.
struct Chunk {
    last: bool,
    kind: u16,
    length: u32,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> NbdClient<S> {
    /// Negotiates access to `export`. `bitmap` names the dirty bitmap that reports changed ranges.
    pub async fn open(stream: S, export: &str, bitmap: Option<&str>) -> io::Result<NbdClient<S>> {
        let stream = BufReader::new(stream);
        let mut client = NbdClient {
            stream,
            size: Bytes(0),
            context: 0,
            has_bitmap: bitmap.is_some(),
            requests: 0,
        };
        let mut greeting = [0; 18];
        client.stream.read_exact(&mut greeting).await?;
        if greeting[..16] != GREETING {
            return Err(invalid_reply("greeting"));
        }
        client.stream.write_u32(CLIENT_FLAGS).await?;
        client.option(STRUCTURED_REPLIES, &[]).await?;
        if client.reply(STRUCTURED_REPLIES).await?.0 != ACKNOWLEDGED {
            return Err(invalid_reply("structured reply negotiation"));
        }
        let name = [&length(export.len())?[..], export.as_bytes()].concat();
        let query =
            bitmap.map_or("base:allocation".to_owned(), |it| format!("qemu:dirty-bitmap:{it}"));
        let queries = [&[0, 0, 0, 1][..], &length(query.len())?, query.as_bytes()].concat();
        client.option(SET_CONTEXT, &[&name[..], &queries].concat()).await?;
        client.context = client.context(&query).await?;
        client.option(GO, &[&name[..], &[0, 0]].concat()).await?;
        client.size = client.export_size().await?;
        Ok(client)
    }

    pub async fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.request(WRITE, &(offset..offset + data.len() as u64)).await?;
        self.stream.write_all(data).await?;
        self.completion().await
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.request(FLUSH, &(0..0)).await?;
        self.completion().await
    }

    /// Reads a reply without data. NBD's error numbers are those of Linux.
    async fn completion(&mut self) -> io::Result<()> {
        let (magic, status) = (self.stream.read_u32().await?, self.stream.read_i32().await?);
        if self.stream.read_u64().await? != self.requests {
            return Err(invalid_reply("reply header"));
        }
        let error = match magic {
            SIMPLE_REPLY => status,
            CHUNK if status & i32::from(ERROR) != 0 => {
                self.stream.read_u32().await?;
                self.stream.read_i32().await?.max(1)
            }
            CHUNK if self.stream.read_u32().await? == 0 => 0,
            _ => return Err(invalid_reply("reply header")),
        };
        if error == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(error)) }
    }

    async fn option(&mut self, option: u32, data: &[u8]) -> io::Result<()> {
        let head = [&b"IHAVEOPT"[..], &option.to_be_bytes(), &length(data.len())?].concat();
        self.stream.write_all(&[&head[..], data].concat()).await
    }

    /// Reads a reply to `option` and returns its type and data.
    async fn reply(&mut self, option: u32) -> io::Result<(u32, Vec<u8>)> {
        let (magic, to) = (self.stream.read_u64().await?, self.stream.read_u32().await?);
        let (kind, length) = (self.stream.read_u32().await?, self.stream.read_u32().await?);
        if magic != OPTION_REPLY || to != option || length > REPLY_MAX {
            return Err(invalid_reply("option reply"));
        }
        let mut data = vec![0; length as usize];
        self.stream.read_exact(&mut data).await?;
        Ok((kind, data))
    }

    /// Reads the metadata context id that the server assigned to the bitmap.
    async fn context(&mut self, query: &str) -> io::Result<u32> {
        let (CONTEXT, data) = self.reply(SET_CONTEXT).await? else {
            return Err(invalid_reply("dirty bitmap reply"));
        };
        let number = data.first_chunk().filter(|_| data[4..] == *query.as_bytes());
        let number = number.ok_or_else(|| invalid_reply("dirty bitmap reply"))?;
        match self.reply(SET_CONTEXT).await? {
            (ACKNOWLEDGED, _) => Ok(u32::from_be_bytes(*number)),
            _ => Err(invalid_reply("dirty bitmap reply")),
        }
    }

    async fn export_size(&mut self) -> io::Result<Bytes> {
        let mut size = None;
        loop {
            match self.reply(GO).await? {
                (ACKNOWLEDGED, _) => break,
                (INFO, data) if data.starts_with(&INFO_EXPORT) => {
                    size = data[2..].first_chunk().map(|size| Bytes(u64::from_be_bytes(*size)));
                }
                (INFO, _) => {}
                _ => return Err(invalid_reply("export reply")),
            }
        }
        let sane = |size: &Bytes| *size <= berth_model::volume::SIZE_MAX;
        size.filter(sane).ok_or_else(|| invalid_reply("disk size"))
    }

    async fn request(&mut self, command: u16, range: &Range<u64>) -> io::Result<()> {
        self.requests += 1;
        let length = length(usize::try_from(range.end - range.start).unwrap_or(usize::MAX))?;
        let request = [
            &REQUEST.to_be_bytes()[..],
            &[0, 0],
            &command.to_be_bytes(),
            &self.requests.to_be_bytes(),
            &range.start.to_be_bytes(),
            &length,
        ];
        self.stream.write_all(&request.concat()).await
    }

    /// Reads the next chunk header of the reply to the last request.
    async fn chunk(&mut self) -> io::Result<Chunk> {
        let magic = self.stream.read_u32().await?;
        let (flags, kind) = (self.stream.read_u16().await?, self.stream.read_u16().await?);
        let (request, length) = (self.stream.read_u64().await?, self.stream.read_u32().await?);
        if magic != CHUNK || request != self.requests {
            return Err(invalid_reply("reply header"));
        }
        Ok(Chunk { last: flags & REPLY_FLAG_DONE != 0, kind, length })
    }

    /// Reads the reply to a read request for `range`.
    async fn data(&mut self, range: &Range<u64>) -> io::Result<Extents> {
        let (mut extents, mut left) = (Extents::default(), range.end - range.start);
        loop {
            let chunk = self.chunk().await?;
            match (chunk.kind, chunk.length) {
                (REPLY_TYPE_NONE, 0) => {}
                (DATA, 8..) => {
                    let (at, length) = (self.stream.read_u64().await?, u64::from(chunk.length) - 8);
                    if !range.contains(&at) || length > left.min(range.end - at) {
                        return Err(invalid_reply("data offset"));
                    }
                    // A reply counts as a sector at least, which bounds the number of extents.
                    left = left.saturating_sub(length.max(512));
                    let mut data = vec![0; length as usize];
                    self.stream.read_exact(&mut data).await?;
                    extents.add((at - range.start) as usize, &data);
                }
                (HOLE, 12) => {
                    self.stream.read_exact(&mut [0; 12]).await?;
                }
                _ => return Err(refused(&chunk)),
            }
            if chunk.last {
                return Ok(extents);
            }
        }
    }

    /// Calls `dirty` for each changed extent in `range`. Returns the offset up to which the server
    /// reported status.
    async fn status(
        &mut self,
        range: Range<u64>,
        dirty: &mut (dyn FnMut(Range<u64>) + Send),
    ) -> io::Result<u64> {
        self.request(BLOCK_STATUS, &range).await?;
        let mut known = range.start;
        loop {
            let chunk = self.chunk().await?;
            match (chunk.kind, chunk.length) {
                (REPLY_TYPE_NONE, 0) => {}
                (EXTENTS, length @ 12..) if length % 8 == 4 => {
                    if self.stream.read_u32().await? != self.context {
                        return Err(invalid_reply("dirty bitmap reply"));
                    }
                    for _ in 0..length / 8 {
                        let extent = u64::from(self.stream.read_u32().await?);
                        let flags = self.stream.read_u32().await?;
                        let end = known.saturating_add(extent).min(range.end);
                        let is_wanted = if self.has_bitmap {
                            flags & DIRTY != 0
                        } else {
                            flags & READS_AS_ZEROS == 0
                        };
                        if is_wanted && known < end {
                            dirty(known..end);
                        }
                        known = end;
                    }
                }
                _ => return Err(refused(&chunk)),
            }
            if chunk.last {
                return Ok(known);
            }
        }
    }
}

#[async_trait::async_trait]
impl<S: AsyncRead + AsyncWrite + Unpin + Send> DiskExport for NbdClient<S> {
    fn size(&self) -> Bytes {
        self.size
    }

    async fn changed(&mut self) -> io::Result<Vec<Range<u64>>> {
        let mut is_changed = vec![0_u64; self.size.0.div_ceil(64 * PIECE) as usize];
        let mut dirty = |bytes: Range<u64>| {
            for piece in bytes.start / PIECE..bytes.end.div_ceil(PIECE) {
                is_changed[(piece / 64) as usize] |= 1 << (piece % 64);
            }
        };
        // A guest's discard moves a cluster from the disk to the scratch image, and a concurrent query
        // of the allocation can miss it in both. That happens to a cluster only once.
        for _ in 0..if self.has_bitmap { 1 } else { 2 } {
            let mut known = 0;
            while known < self.size.0 {
                let range = known..self.size.0.min(known + STATUS_MAX);
                let until = self.status(range, &mut dirty).await?;
                if until == known {
                    return Err(invalid_reply("block status reply"));
                }
                known = until;
            }
        }
        let mut changed: Vec<Range<u64>> = Vec::new();
        let words = is_changed.into_iter().zip(0_u64..).filter(|(word, _)| *word != 0);
        for piece in words.flat_map(|(word, at)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        }) {
            match changed.last_mut() {
                Some(last) if last.end == piece => last.end += 1,
                Some(_) | None => changed.push(piece..piece + 1),
            }
        }
        Ok(changed)
    }

    async fn read(&mut self, piece: u64) -> io::Result<Option<Vec<u8>>> {
        let (range, extents) = (chunk_range(piece, self.size), self.read_extents(piece).await?);
        Ok((extents.bytes() > 0).then(|| extents.filled((range.end - range.start) as usize)))
    }

    async fn read_extents(&mut self, piece: u64) -> io::Result<Extents> {
        let range = chunk_range(piece, self.size);
        if range.is_empty() {
            return Ok(Extents::default());
        }
        self.request(READ, &range).await?;
        self.data(&range).await
    }
}

fn length(length: usize) -> io::Result<[u8; 4]> {
    u32::try_from(length).map(u32::to_be_bytes).map_err(io::Error::other)
}

fn invalid_reply(what: &str) -> io::Error {
    let text = format!("the hypervisor sent an invalid NBD {what}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Returns the error for an NBD error chunk or an unexpected chunk type.
fn refused(chunk: &Chunk) -> io::Error {
    let kind = chunk.kind;
    io::Error::other(format!("the hypervisor cannot read the disk (NBD reply type {kind:#x})"))
}

/// Tests of the NBD client, including fuzzing. The server is untrusted, because a guest may have
/// compromised its hypervisor.
#[cfg(test)]
mod tests {
    use super::*;
    use berth_fuzz::Fuzz;
    use futures_util::FutureExt as _;

    const SIZE: u64 = PIECE + 4096;

    fn reply(option: u32, kind: u32, data: &[u8]) -> Vec<u8> {
        let numbers = [option, kind, length(data.len()).map(u32::from_be_bytes).unwrap()];
        let numbers = numbers.map(u32::to_be_bytes).concat();
        [&OPTION_REPLY.to_be_bytes()[..], &numbers, data].concat()
    }

    fn chunk(request: u64, flags: u16, kind: u16, data: &[u8]) -> Vec<u8> {
        let kind = [flags, kind].map(u16::to_be_bytes).concat();
        let length = length(data.len()).unwrap();
        [&CHUNK.to_be_bytes()[..], &kind, &request.to_be_bytes(), &length, data].concat()
    }

    /// Builds QEMU's side of an NBD session for a disk whose second chunk changed and starts with
    /// `data`.
    fn server_bytes(data: &[u8]) -> Vec<u8> {
        let context = [&[0, 0, 0, 9][..], b"qemu:dirty-bitmap:since"].concat();
        let export = [&INFO_EXPORT[..], &SIZE.to_be_bytes(), &[0, 0]].concat();
        let extents = [9, PIECE as u32, 0, 4096, DIRTY].map(u32::to_be_bytes).concat();
        let (at, hole_offset) = (PIECE.to_be_bytes(), (PIECE + data.len() as u64).to_be_bytes());
        let hole = (4096 - data.len() as u32).to_be_bytes();
        [
            [&GREETING[..], &[0, 3]].concat(),
            reply(STRUCTURED_REPLIES, ACKNOWLEDGED, &[]),
            reply(SET_CONTEXT, CONTEXT, &context),
            reply(SET_CONTEXT, ACKNOWLEDGED, &[]),
            reply(GO, INFO, &export),
            reply(GO, ACKNOWLEDGED, &[]),
            chunk(1, REPLY_FLAG_DONE, EXTENTS, &extents),
            chunk(2, 0, DATA, &[&at[..], data].concat()),
            chunk(2, REPLY_FLAG_DONE, HOLE, &[&hole_offset[..], &hole].concat()),
        ]
        .concat()
    }

    /// The changed ranges and the contents of the disk's second chunk.
    type SessionResult = (Vec<Range<u64>>, Option<Vec<u8>>);

    fn run_client(server_bytes: &[u8]) -> io::Result<SessionResult> {
        let session = async {
            let stream = tokio::io::join(server_bytes, tokio::io::sink());
            let mut client = NbdClient::open(stream, "disk", Some("since")).await?;
            Ok((client.changed().await?, client.read(1).await?))
        };
        session.now_or_never().expect("the whole input is in memory")
    }

    #[test]
    fn changed_disk_chunks_are_reported_and_read() {
        let (changed, read) = run_client(&server_bytes(b"data")).unwrap();
        assert_eq!((changed.len(), &changed[0]), (1, &(1..2)));
        let read = read.unwrap();
        assert_eq!((&read[..4], read.len()), (&b"data"[..], 4096));
        assert_eq!(run_client(&server_bytes(&[0; 8])).unwrap().1, None);
    }

    #[test]
    fn client_survives_fuzzed_server_replies() {
        let seeds = [server_bytes(b"data"), server_bytes(&[])];
        Fuzz::new(seeds).with_memory(2 * PIECE as usize, 64).run(run_client);
    }
}
