//! Reading an image from another node, which may be slow, dead or hostile.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tower::util::MapResponse;
use trellis_image::sharing::LayerStream;
use trellis_proto::api::node_images_client::NodeImagesClient;
use trellis_proto::api::{ImageClaim, ImagePeer, LayerChunk, ReadLayerRequest};
use trellis_proto::client::{MESSAGE_LIMIT_BYTES, bulk_channel};
use trellis_proto::identity::agent_server_name;
use trellis_proto::patience::stretched;
use trellis_proto::tls::{ClientTls, Credentials};

/// A quarter of a gigabit link.
const BACKGROUND_BYTES_PER_SECOND: f64 = (32 << 20) as f64;
const STATUS_DETAILS: &str = "grpc-status-details-bin";

/// How fast a copy must and may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// A Pod waits, and the next peer may be faster than a slow one.
    Fast,
    /// A Pod waits, and no peer is fast.
    Slow,
    /// One layer at a time, at a limited rate.
    Background,
}

impl Pace {
    /// A peer must send so many bytes of a layer in this time.
    fn minimum(self) -> (usize, Duration) {
        match self {
            Self::Fast => (2 << 20, stretched(Duration::from_secs(3))),
            Self::Slow | Self::Background => (256 << 10, stretched(Duration::from_secs(20))),
        }
    }

    pub(crate) fn layers_at_once(self) -> usize {
        if self == Self::Fast { 3 } else { 1 }
    }
}

/// What all copies to this node share. One may be waiting for a layer that another is receiving.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Copies that a Pod is waiting for. While there are any, no rate is limited.
    pub urgent: AtomicUsize,
    pub received_bytes: AtomicU64,
}

type Client = NodeImagesClient<MapResponse<Channel, fn(http::Response<Body>) -> http::Response<Body>>>;

/// A connection for one image.
#[derive(Clone)]
pub(crate) struct Peer {
    client: Client,
    claim: ImageClaim,
    pace: Pace,
    traffic: Arc<Traffic>,
    was_slow: Arc<AtomicBool>,
}

impl Peer {
    pub fn connect(
        peer: &ImagePeer,
        credentials: &Arc<Credentials>,
        claim: &ImageClaim,
        pace: Pace,
        traffic: &Arc<Traffic>,
    ) -> io::Result<Self> {
        let tls = ClientTls::new(credentials, &agent_server_name(&peer.node)).map_err(io::Error::other)?;
        let channel = bulk_channel(&format!("https://{}", peer.address), &tls).map_err(refused)?;
        let channel = MapResponse::new(channel, without_details as fn(_) -> _);
        let client = NodeImagesClient::new(channel);
        Ok(Self { client, claim: claim.clone(), pace, traffic: Arc::clone(traffic), was_slow: Arc::default() })
    }

    /// Whether a call failed because it was below the pace's minimum.
    pub(crate) fn was_slow(&self) -> bool {
        self.was_slow.load(Ordering::Relaxed)
    }

    async fn within<T>(&self, limit: Duration, call: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        let Ok(result) = tokio::time::timeout(limit, call).await else {
            self.was_slow.store(true, Ordering::Relaxed);
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the node is too slow"));
        };
        result.map_err(refused)
    }

    pub(crate) async fn contents(&self) -> io::Result<bytes::Bytes> {
        let mut client = self.client.clone().max_decoding_message_size(MESSAGE_LIMIT_BYTES);
        let reply = self.within(self.pace.minimum().1, client.get_contents(self.claim.clone())).await?;
        Ok(reply.into_inner().json)
    }

    pub fn layer(&self, index: usize) -> LayerStream {
        let peer = self.clone();
        let opened = async move {
            let request = ReadLayerRequest { claim: Some(peer.claim.clone()), index: index as u32 };
            let (mut client, (bytes, time)) = (peer.client.clone(), peer.pace.minimum());
            let chunks = peer.within(time, client.read_layer(request)).await?.into_inner();
            Ok::<_, io::Error>(stream::try_unfold(Download { peer, chunks, bytes, time }, Download::next))
        };
        stream::once(opened).try_flatten().boxed()
    }
}

struct Download {
    peer: Peer,
    chunks: Streaming<LayerChunk>,
    /// So many more bytes must come in `time`, which counts only while this side waits.
    bytes: usize,
    time: Duration,
}

impl Download {
    async fn next(mut self) -> io::Result<Option<(bytes::Bytes, Self)>> {
        let began = Instant::now();
        let Some(LayerChunk { data }) = self.peer.within(self.time, self.chunks.message()).await? else {
            return Ok(None);
        };
        self.time = self.time.saturating_sub(began.elapsed());
        self.bytes = self.bytes.saturating_sub(data.len());
        if self.bytes == 0 {
            (self.bytes, self.time) = self.peer.pace.minimum();
        } else if data.is_empty() {
            return Err(io::Error::other("the node sent an empty chunk"));
        }
        self.peer.traffic.received_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        if self.peer.pace == Pace::Background && self.peer.traffic.urgent.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(Duration::from_secs_f64(data.len() as f64 / BACKGROUND_BYTES_PER_SECOND)).await;
        }
        Ok(Some((data, self)))
    }
}

fn refused(status: Status) -> io::Error {
    io::Error::other(status.message().chars().take(200).collect::<String>())
}

/// tonic panics over error details that are not Base64.
fn without_details(response: http::Response<Body>) -> http::Response<Body> {
    let (mut head, body) = response.into_parts();
    head.headers.remove(STATUS_DETAILS);
    let body = body.map_frame(|mut frame| {
        if let Some(trailers) = frame.trailers_mut() {
            trailers.remove(STATUS_DETAILS);
        }
        frame
    });
    http::Response::from_parts(head, Body::new(body))
}
