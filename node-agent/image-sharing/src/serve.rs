//! The NodeImages service.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use trellis_image::ImageError;
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::node_images_server::NodeImages;
use trellis_proto::api::{
    AuthorizeImageRequest, DescribeImageRequest, ImageClaim, ImageContents, LayerChunk, ReadLayerRequest, SharedImage,
};
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::server::peer;

use crate::{Sharing, plan};

const CHUNK_BYTES: usize = 256 << 10;
/// Each takes a thread and about 2 MB. Further requests wait.
const MAX_LAYERS_AT_ONCE: usize = 8;
/// For a receiver to take one chunk.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves this node's images. The agent admits members and agents, and each method allows one of the two.
#[derive(Clone, Debug)]
pub struct Service {
    sharing: Arc<Sharing>,
    senders: Arc<Semaphore>,
}

impl Service {
    /// Serves the store of `sharing`.
    pub fn new(sharing: Arc<Sharing>) -> Self {
        Self { sharing, senders: Arc::new(Semaphore::new(MAX_LAYERS_AT_ONCE)) }
    }

    /// The ID of the image that the caller claims, if the control plane has assigned it to the caller's node.
    async fn authorize(&self, caller: Option<Identity>, claim: Option<ImageClaim>) -> Result<String, Status> {
        let Some(Identity::Agent(node)) = caller else {
            return Err(Status::permission_denied("only node agents may copy images"));
        };
        let request = AuthorizeImageRequest { node, claim };
        let call =
            self.sharing.conn.call(|chan| async { ImageCatalogClient::new(chan).authorize(request.clone()).await });
        match call.await {
            Ok(image) => Ok(image.into_inner().id),
            Err(status) if status.code() == tonic::Code::NotFound => {
                tracing::warn!(node = request.node, "refused a request for an image that is not assigned to the node");
                Err(Status::permission_denied(format!("the image is not assigned to node {}", request.node)))
            }
            Err(status) => Err(Status::unavailable(format!("cannot ask the control plane: {}", status.message()))),
        }
    }
}

fn caller<T>(request: &Request<T>) -> Option<Identity> {
    peer(request)?.identity.clone()
}

fn failed(error: ImageError) -> Status {
    Status::failed_precondition(error.to_string())
}

#[tonic::async_trait]
impl NodeImages for Service {
    type ReadLayerStream = ReceiverStream<Result<LayerChunk, Status>>;

    async fn describe(&self, request: Request<DescribeImageRequest>) -> Result<Response<SharedImage>, Status> {
        if !matches!(caller(&request), Some(Identity::Member(_))) {
            return Err(Status::permission_denied("only members of the control plane may ask for an image's digest"));
        }
        let (store, id) = (&self.sharing.store, request.into_inner().id);
        let digest = store.contents(&id).await.map_err(failed)?.digest();
        let image = store.summary(&id).ok_or_else(|| Status::not_found("the image was removed"))?;
        Ok(Response::new(plan::offer("", &image, digest, &Default::default())))
    }

    async fn get_contents(&self, request: Request<ImageClaim>) -> Result<Response<ImageContents>, Status> {
        let id = self.authorize(caller(&request), Some(request.into_inner())).await?;
        let contents = self.sharing.store.contents(&id).await.map_err(failed)?;
        Ok(Response::new(ImageContents { json: contents.to_json().into() }))
    }

    async fn read_layer(&self, request: Request<ReadLayerRequest>) -> Result<Response<Self::ReadLayerStream>, Status> {
        let caller = caller(&request);
        let ReadLayerRequest { claim, index } = request.into_inner();
        let id = self.authorize(caller, claim).await?;
        let slot = Arc::clone(&self.senders).acquire_owned().await;
        let (chunks, receiver) = mpsc::channel(2);
        let (store, runtime) = (self.sharing.store.clone(), Handle::current());
        tokio::task::spawn_blocking(move || {
            let (_slot, mut writer) = (slot, ChunkWriter { chunks, runtime, pending: Vec::new() });
            // The receiver would notice a missing part anyway, by the digest.
            drop(match store.write_layer(&id, index as usize, &mut writer) {
                Ok(()) => writer.flush(),
                Err(error) => writer.send(Err(failed(error))),
            });
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

struct ChunkWriter {
    chunks: mpsc::Sender<Result<LayerChunk, Status>>,
    runtime: Handle,
    pending: Vec<u8>,
}

impl ChunkWriter {
    fn send(&self, message: Result<LayerChunk, Status>) -> io::Result<()> {
        let sent = self.runtime.block_on(self.chunks.send_timeout(message, stretched(STALL_TIMEOUT)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.pending.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let room = CHUNK_BYTES - self.pending.len();
        let taken = data.len().min(room);
        self.pending.reserve_exact(room);
        self.pending.extend_from_slice(&data[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let data = std::mem::take(&mut self.pending);
        if data.is_empty() { Ok(()) } else { self.send(Ok(LayerChunk { data: data.into() })) }
    }
}
