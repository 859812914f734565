//! The frames of a trunk: one byte for the kind, four for the channel and four for a length, big-endian, then any data.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_util::codec::{Decoder, Encoder};

const HEADER_BYTES: usize = 9;

/// Upper bound on the data of a frame. A longer one ends the trunk.
pub(super) const DATA_BYTES_MAX: usize = 64 << 10;

const OPEN: u8 = 0;
const DATA: u8 = 1;
const CREDIT: u8 = 2;
const BLOCKED: u8 = 3;
const FINISH: u8 = 4;
const RESET: u8 = 5;
const RELEASE: u8 = 6;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// Opens a channel. Only the near end sends it.
    Open,
    Data(Bytes),
    /// Allows the other end to send this many more bytes.
    Credit(usize),
    /// Asks the other end to release unused credit. It is encoded as a credit of 0.
    Reclaim,
    /// Releases this much credit. It is sent only in response to [`Frame::Reclaim`].
    Release(usize),
    /// The data that follows uses up the sender's credit, as with `STREAM_DATA_BLOCKED` of QUIC.
    Blocked,
    /// Ends one direction.
    Finish,
    /// Ends both directions.
    Reset,
}

/// Encodes and decodes frames, each with the ID of its channel.
pub(super) struct Codec;

impl Encoder<(u32, Frame)> for Codec {
    type Error = io::Error;

    fn encode(&mut self, (channel, frame): (u32, Frame), output: &mut BytesMut) -> io::Result<()> {
        let (kind, length) = match &frame {
            Frame::Open => (OPEN, 0),
            Frame::Data(data) => (DATA, data.len()),
            Frame::Credit(bytes) => (CREDIT, *bytes),
            Frame::Reclaim => (CREDIT, 0),
            Frame::Release(bytes) => (RELEASE, *bytes),
            Frame::Blocked => (BLOCKED, 0),
            Frame::Finish => (FINISH, 0),
            Frame::Reset => (RESET, 0),
        };

        output.put_u8(kind);
        output.put_u32(channel);
        output.put_u32(length.try_into().map_err(io::Error::other)?);
        if let Frame::Data(data) = frame {
            output.put_slice(&data);
        }
        Ok(())
    }
}

impl Decoder for Codec {
    type Item = (u32, Frame);
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Self::Item>> {
        let Some(mut header) = input.get(..HEADER_BYTES) else {
            return Ok(None);
        };
        let kind = header.get_u8();
        let channel = header.get_u32();
        let length = header.get_u32() as usize;

        // An oversized frame is not buffered: it falls through to the error below.
        let is_data = kind == DATA && length <= DATA_BYTES_MAX;
        if is_data && input.len() < HEADER_BYTES + length {
            input.reserve(2 * DATA_BYTES_MAX - input.len());
            return Ok(None);
        }

        input.advance(HEADER_BYTES);
        let frame = match kind {
            OPEN => Frame::Open,
            DATA if is_data => Frame::Data(input.split_to(length).freeze()),
            CREDIT if length == 0 => Frame::Reclaim,
            CREDIT => Frame::Credit(length),
            RELEASE => Frame::Release(length),
            BLOCKED => Frame::Blocked,
            FINISH => Frame::Finish,
            RESET => Frame::Reset,
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "malformed frame",
                ));
            }
        };
        Ok(Some((channel, frame)))
    }
}
