//! A command gets the input that its client sent before it left, or the client gets an error.

use trellis_proto::api::ExecStart;

use super::*;

const EXEC: &str = "/exec?command=cat&stdin=1";
const PIECE: &[u8] = &[b'x'; 20_000];
/// The larger upload exceeds all queues and flow-control windows.
const PIECES: [usize; 2] = [1, 200];
const OVERSIZE: usize = (4 << 20) + 1;

async fn received(breaks: &mut mpsc::UnboundedReceiver<usize>) -> usize {
    tokio::time::timeout(DEADLINE, breaks.recv()).await.unwrap().unwrap()
}

#[tokio::test]
async fn over_websocket() {
    let (_bed, rest, mut breaks) = start().await;
    for pieces in PIECES {
        let mut socket = WebSocket::connect(&rest, V4, EXEC).await;
        for _ in 0..pieces {
            socket.send(0, PIECE).await;
        }
        socket.send_frame(CLOSE, NORMAL).await;
        while socket.receive().await.is_some() {}
        assert_eq!(received(&mut breaks).await, pieces * PIECE.len());
    }

    let mut socket = WebSocket::connect(&rest, V4, EXEC).await;
    socket.expect(3, b"").await;
    socket.send(0, &vec![0; OVERSIZE]).await;
    let message = "a message is larger than the limit of 4194304 bytes";
    let (channel, status) = socket.receive().await.unwrap();
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!((channel, &status["code"], &status["message"]), (3, &json!(413), &json!(message)));
    assert_eq!(socket.frame().await, (CLOSE, [&1009_u16.to_be_bytes(), message.as_bytes()].concat()));
}

/// A SYN_STREAM frame whose headers are in a stored block of the connection's zlib stream.
fn open_spdy_stream(id: u8, stream_type: &str) -> Vec<u8> {
    let text = |text: &str| [&[0, 0, 0, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let headers = [vec![0, 0, 0, 1], text("streamtype"), text(stream_type)].concat();
    let length = u8::try_from(headers.len()).unwrap();
    let zlib_header: &[u8] = if id == 1 { b"\x78\xbb\xe3\xc6\xa7\xc2" } else { b"" };
    let payload = [&[0, 0, 0, id, 0, 0, 0, 0, 0, 0], zlib_header, &[0, length, 0, !length, 0xff], &headers].concat();
    [vec![0x80, 3, 0, 1, 0, 0, 0, u8::try_from(payload.len()).unwrap()], payload].concat()
}

#[tokio::test]
async fn over_spdy() {
    let (_bed, rest, mut breaks) = start().await;
    let rest = rest.header("connection", "Upgrade").header("upgrade", "SPDY/3.1");
    let rest = rest.header("x-stream-protocol-version", V4);
    for pieces in PIECES {
        let response = rest.start("POST", &format!("{POD}{EXEC}"), "", Bytes::new()).await;
        let mut socket = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        let data = [&[0, 0, 0, 3], &u32::try_from(PIECE.len()).unwrap().to_be_bytes(), PIECE].concat();
        let frames = [open_spdy_stream(1, "error"), open_spdy_stream(3, "stdin"), data.repeat(pieces)];
        socket.write_all(&frames.concat()).await.unwrap();
        socket.shutdown().await.unwrap();
        assert_eq!(received(&mut breaks).await, pieces * PIECE.len());
    }
}

#[tokio::test]
async fn over_grpc() {
    let (bed, _, mut breaks) = start().await;
    let (namespace, pod) = ("default".to_owned(), "p".to_owned());
    let start = ExecStart { namespace, pod, command: vec!["cat".into()], stdin: true, ..ExecStart::default() };
    let call = async |data: Bytes, pieces: usize| {
        let inputs = std::iter::once(Input::Start(start.clone())).chain(vec![Input::Stdin(data); pieces]);
        let messages: Vec<ExecInput> = inputs.map(|input| ExecInput { input: Some(input) }).collect();
        bed.admin().pods().exec(stream::iter(messages)).await.unwrap().into_inner()
    };
    for pieces in PIECES {
        let mut output = call(PIECE.into(), pieces).await;
        while let Some(message) = output.message().await.unwrap() {
            assert!(message.output.is_some(), "the agent's answer to a flush is not for the client");
        }
        assert_eq!(received(&mut breaks).await, pieces * PIECE.len());
    }

    // All of this fits into the flow-control window, so the client has sent it when it drops the call.
    let mut output = call(PIECE.into(), 3).await;
    while !matches!(output.message().await.unwrap().unwrap().output, Some(Output::Stdout(_))) {}
    drop(output);
    assert_eq!(received(&mut breaks).await, 3 * PIECE.len());

    let output = call(vec![0; OVERSIZE].into(), 1).await;
    let errors = output.filter_map(|message| std::future::ready(message.err()));
    let error = tokio::time::timeout(DEADLINE, std::pin::pin!(errors).next()).await.unwrap().unwrap();
    assert!(error.message().ends_with("the limit is 4194304"), "{error}");

    let start = PortForwardStart { namespace: "default".into(), pod: "p".into(), port: echo_server("").await.into() };
    let first = PortForwardData { start: Some(start), ..PortForwardData::default() };
    let messages = stream::iter([first, PortForwardData { data: vec![0; OVERSIZE].into(), ..Default::default() }]);
    let mut output = bed.admin().pods().port_forward(messages).await.unwrap().into_inner();
    let error = tokio::time::timeout(DEADLINE, output.message()).await.unwrap().unwrap_err();
    assert!(error.message().ends_with("the limit is 4194304"), "{error}");
}
