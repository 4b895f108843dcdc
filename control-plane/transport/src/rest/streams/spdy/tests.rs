#![allow(clippy::unwrap_used)]

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use futures::StreamExt as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::frame::{DICTIONARY, FrameError, MAX_CONTROL_BYTES, MAX_DATA_BYTES};
use super::*;

/// Writes a client's frames with a real compressor.
struct Client(Compress);

impl Client {
    fn new() -> Self {
        let mut compressor = Compress::new(Compression::fast(), true);
        compressor.set_dictionary(DICTIONARY).unwrap();
        Self(compressor)
    }

    fn open(&mut self, stream: u32, name: &str, value: &str) -> Bytes {
        let text = |text: &str| [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
        let block = [vec![0, 0, 0, 1], text(name), text(value)].concat();
        let mut payload = Vec::with_capacity(block.len() + 100);
        payload.extend(stream.to_be_bytes().into_iter().chain([0; 6]));
        self.0.compress_vec(&block, &mut payload, FlushCompress::Sync).unwrap();
        frame::control(1, &payload)
    }
}

/// Feeds the bytes in pieces, and joins the pieces of each data frame that does not end its stream.
fn decode(bytes: &[u8], size: usize) -> Result<Vec<Frame>, FrameError> {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for piece in bytes.chunks(size) {
        decoder.feed(piece);
        while let Some(frame) = decoder.frame()? {
            match (frames.last_mut(), frame) {
                (
                    Some(Frame::Data { stream, data, fin: fin @ false }),
                    Frame::Data { stream: of, data: more, fin: end },
                ) if *stream == of => {
                    assert!(more.len() <= MAX_DATA_BYTES);
                    (*data, *fin) = ([&data[..], &more].concat().into(), end);
                }
                (_, frame) => frames.push(frame),
            }
        }
    }
    Ok(frames)
}

/// Random frames and their encoding.
fn conversation(rng: &mut StdRng) -> (Vec<Frame>, Vec<u8>) {
    let (mut client, mut frames, mut bytes) = (Client::new(), Vec::new(), Vec::new());
    for stream in (1..20).step_by(2) {
        let (value, fin) = (rng.random::<u64>().to_string(), rng.random());
        let data: Bytes = (0..rng.random_range(0..40)).map(|_| rng.random::<u8>()).collect();
        bytes.extend([client.open(stream, "Port", &value), frame::data(stream, &data, fin)].concat());
        frames.push(Frame::Open { stream, headers: vec![("port".into(), value)], fin: false });
        frames.push(Frame::Data { stream, data, fin });
        if rng.random() {
            let window_update = frame::control(9, &[0; 8]);
            bytes.extend([window_update, frame::ping(stream), frame::refuse(stream)].concat());
            frames.extend([Frame::Ping { id: stream }, Frame::Reset { stream }]);
        }
    }
    (frames, bytes)
}

#[test]
fn frames_do_not_depend_on_how_the_bytes_are_split() {
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (frames, bytes) = conversation(&mut rng);
        for size in [1, rng.random_range(2..100), usize::MAX] {
            assert_eq!(decode(&bytes, size).as_ref(), Ok(&frames), "seed {seed}, pieces of {size}");
        }
    }
}

#[test]
fn damaged_bytes_give_the_same_result_however_they_are_split() {
    let mut rng = StdRng::seed_from_u64(0);
    let (_, intact) = conversation(&mut rng);
    let mut refused = 0;
    for round in 0..1_000 {
        let mut bytes = intact.clone();
        bytes[rng.random_range(0..intact.len())] = rng.random();
        let result = decode(&bytes, usize::MAX);
        assert_eq!(decode(&bytes, rng.random_range(1..50)), result, "round {round}");
        refused += usize::from(result.is_err());
    }
    assert!((100..900).contains(&refused), "{refused}");
}

#[test]
fn sizes_are_limited() {
    let compressible = Client::new().open(1, "a", &"a".repeat(MAX_CONTROL_BYTES));
    assert!(compressible.len() < 1_000);
    assert_eq!(decode(&compressible, 100), Err(FrameError::TooLarge));
    assert_eq!(decode(&frame::control(6, &[0; MAX_CONTROL_BYTES + 1])[..8], 8), Err(FrameError::TooLarge));
    assert_eq!(decode(&[0x80, 2, 0, 6, 0, 0, 0, 0], 8), Err(FrameError::Version(2)));

    let data = Bytes::from(vec![7; 3 * MAX_DATA_BYTES]);
    assert_eq!(decode(&frame::data(1, &data, true), usize::MAX), Ok(vec![Frame::Data { stream: 1, data, fin: true }]));
}

#[test]
fn replies_are_one_zlib_stream_of_empty_header_blocks() {
    let (mut replies, mut inflater) = (Replies::default(), Decompress::new(true));
    let compressed = [&replies.accept(1)[12..], &replies.accept(3)[12..]].concat();
    let mut blocks = Vec::with_capacity(100);
    let wanted = inflater.decompress_vec(&compressed[..6], &mut blocks, FlushDecompress::Sync).unwrap_err();
    assert_eq!(wanted.needs_dictionary(), Some(0xe3c6_a7c2));
    inflater.set_dictionary(DICTIONARY).unwrap();
    inflater.decompress_vec(&compressed[6..], &mut blocks, FlushDecompress::Sync).unwrap();
    assert_eq!(blocks, [0; 8]);
}

#[tokio::test]
async fn streams_get_their_data_and_bad_or_surplus_ones_are_refused() {
    let ((to_server, incoming), (outgoing, mut from_server)) = (mpsc::channel(1), mpsc::channel(1));
    let (hand_over, mut accepted) = mpsc::channel(1);
    tokio::spawn(serve(Link { incoming, outgoing, gone: CancellationToken::new() }, |mut streams| async move {
        while let Some(stream) = streams.recv().await {
            assert!(hand_over.send(stream).await.is_ok());
        }
    }));
    let mut ask = async |frames: &[Bytes]| {
        to_server.send(frames.concat().into()).await.unwrap();
        from_server.recv().await.unwrap()
    };
    let (mut client, mut replies, mut streams) = (Client::new(), Replies::default(), Vec::new());
    for id in (1..).step_by(2).take(MAX_STREAMS) {
        assert_eq!(ask(&[client.open(id, "streamtype", "data")]).await, replies.accept(id));
        streams.push(accepted.recv().await.unwrap());
    }
    assert_eq!(ask(&[client.open(9_001, "a", "b")]).await, frame::refuse(9_001));

    assert_eq!(ask(&[frame::data(1, b"hello", true), frame::refuse(3), frame::ping(7)]).await, frame::ping(7));
    assert_eq!(streams[0].header("streamtype"), "data");
    assert_eq!(streams[0].reader.next().await, Some(Input::Data("hello".into())));
    assert_eq!(streams[0].reader.next().await, Some(Input::End));
    assert!(streams[1].reset.is_cancelled());
    assert_eq!(streams[1].reader.next().await, None, "a reset is not the end of input");

    for id in [1, 9_002] {
        assert_eq!(ask(&[client.open(id, "a", "b")]).await, frame::refuse(id));
    }
    assert_eq!(ask(&[client.open(9_003, "a", "b")]).await, replies.accept(9_003));
}
