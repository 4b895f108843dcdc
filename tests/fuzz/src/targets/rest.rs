//! What clients send to the REST API.

use trellis_transport::rest::protobuf;
use trellis_transport::rest::spdy_frame::{Decoder, Frame, FrameError, MAX_CONTROL_BYTES, MAX_DATA_BYTES};

/// An accepted body is JSON with a kind. `serde_json` refuses more than 128 levels.
pub fn protobuf(data: &[u8]) {
    if let Ok(json) = protobuf::to_json(data) {
        assert!(serde_json::from_slice::<serde_json::Value>(&json).unwrap()["kind"].is_string());
    }
}

/// The first byte is the size of the pieces in which the others arrive. It must not change the result.
pub fn spdy(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    assert_eq!(frames(bytes, usize::from(*size) + 1), frames(bytes, usize::MAX));
}

/// With one frame for each byte of data, and one for each end.
fn frames(bytes: &[u8], size: usize) -> Vec<Result<Frame, FrameError>> {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for piece in bytes.chunks(size) {
        decoder.feed(piece);
        while let Some(frame) = decoder.frame().transpose() {
            match &frame {
                &Ok(Frame::Data { stream, ref data, fin }) => {
                    assert!(data.len() <= MAX_DATA_BYTES);
                    frames.extend(
                        (0..data.len()).map(|i| Ok(Frame::Data { stream, data: data.slice(i..=i), fin: false })),
                    );
                    frames.extend(fin.then(|| Ok(Frame::Data { stream, data: data.slice(..0), fin })));
                    continue;
                }
                Ok(Frame::Open { headers, .. }) => assert!(headers.len() <= MAX_CONTROL_BYTES / 8),
                Ok(_) => {}
                Err(_) => return [frames, vec![frame]].concat(),
            }
            frames.push(frame);
        }
    }
    frames
}
