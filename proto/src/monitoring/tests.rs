#![allow(clippy::unwrap_used, missing_docs)]

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;

struct Unready;

impl Monitored for Unready {
    async fn live(&self) -> Result<(), String> {
        Ok(())
    }

    async fn ready(&self) -> Result<(), String> {
        Err("no quorum".to_owned())
    }

    async fn collect(&self, metrics: &mut Metrics) {
        metrics.counter("test_writes", "Writes", 7);
        metrics.gauges("test_up", "Up", "name", [("a\"b\n", 1_u8)]);
    }
}

async fn ask(address: SocketAddr, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("{request} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    Ok(reply)
}

#[tokio::test]
async fn it_serves_checks_and_metrics_while_another_client_stalls() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(accept(listener, Arc::new(Unready)));
    let _stalled = TcpStream::connect(address).await.unwrap();
    for (request, status, body) in [
        ("GET /livez", 200, "ok\n"),
        ("GET /readyz?verbose", 503, "no quorum\n"),
        ("GET /", 404, "try /metrics"),
        ("POST /metrics", 405, "only GET"),
        ("GET /metrics", 200, "\ntest_writes_total 7\n"),
        ("GET /metrics", 200, "\ntest_up{name=\"a_b_\"} 1\n"),
        ("GET /metrics", 200, "\ntrellis_ready 0\n"),
        ("GET /metrics", 200, "\nprocess_cpu_seconds_total "),
        ("GET /metrics", 200, "\nprocess_resident_memory_bytes "),
    ] {
        let reply = ask(address, request).await.unwrap();
        assert!(reply.starts_with(&format!("HTTP/1.1 {status} ")) && reply.contains(body), "{request}: {reply}");
    }
}

#[tokio::test]
async fn a_port_that_is_taken_is_served_once_it_is_free() {
    let other = TcpListener::bind(trellis_test_support::ports::reserve().unwrap()).await.unwrap();
    let address = other.local_addr().unwrap();
    let mut server = Box::pin(serve(Address::Ip(address.ip()), address.port(), Unready));
    assert!(timeout(Duration::from_millis(50), &mut server).await.is_err(), "it keeps trying");
    drop(other);
    tokio::spawn(server);
    let served = async {
        while !ask(address, "GET /livez").await.is_ok_and(|reply| reply.ends_with("ok\n")) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), served).await.unwrap();
}

#[test]
fn an_address_is_an_ip_with_or_without_a_port() {
    assert_eq!("off".parse(), Ok(Address::Off));
    assert_eq!("0.0.0.0".parse(), Ok(Address::Ip([0, 0, 0, 0].into())));
    assert_eq!("127.0.0.1:9".parse(), Ok(Address::Socket(([127, 0, 0, 1], 9).into())));
    assert!(["", ":9", "localhost", "127.0.0.1:70000"].iter().all(|text| text.parse::<Address>().is_err()));
}
