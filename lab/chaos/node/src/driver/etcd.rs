//! etcd over gRPC, with the few fields of its v3 API that are needed. Reads are linearizable.

use std::{future::ready, io};

use hyper::{Uri, http::uri::PathAndQuery};
use hyper_util::rt::TokioIo;
use prost::Message;
use tonic::{
    Code, Request, Status,
    client::Grpc,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use super::{Target, if_found, key_name, unexpected, unsupported};
use crate::{
    driver::{Action, Output, Reply},
    failure::{Failure, MAX_OUTPUT_BYTES},
    scenario::Model,
};

/// Each value comes with its key and revisions.
const MAX_RESPONSE_BYTES: usize = 8 * MAX_OUTPUT_BYTES;
const COMPARE_VALUE: i32 = 3;

/// The start of several requests: a key and a value, a range of keys, or a user and a password.
#[derive(Message)]
struct Pair(#[prost(string, tag = "1")] String, #[prost(string, tag = "2")] String);

#[derive(Message)]
struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    token: String,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

#[derive(Message)]
struct DeleteRangeResponse {
    #[prost(int64, tag = "2")]
    deleted: i64,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, optional, tag = "1")]
    compare: Option<Compare>,
    #[prost(message, optional, tag = "2")]
    success: Option<RequestOp>,
}

/// The omitted `result` means equality.
#[derive(Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(string, tag = "7")]
    value: String,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<Pair>,
}

#[derive(Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

pub(super) struct Etcd {
    grpc: Grpc<Channel>,
    token: Option<AsciiMetadataValue>,
    key: String,
    is_set: bool,
}

impl Etcd {
    pub async fn connect(target: &Target<'_>) -> Result<Self, Failure> {
        // The channel gets one connection, so it cannot reconnect by itself.
        let mut stream = Some(TokioIo::new(target.dial().await?.into_stream()));
        let connector =
            tower::service_fn(move |_: Uri| ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected))));
        let server = target.server;
        let endpoint = Endpoint::from_shared(format!("http://{}:{}", target.host, server.port)).map_err(unexpected)?;
        let channel = endpoint.connect_with_connector(connector).await.map_err(|_| Failure::Disconnected)?;
        let mut this = Self {
            grpc: Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES),
            token: None,
            key: format!("trellis-chaos/{}/{}", server.name, server.model),
            is_set: server.model == Model::Set,
        };
        if let Some(password) = target.login.password.clone() {
            let user = target.login.user.clone().unwrap_or_else(|| "root".to_owned());
            match this.call("/etcdserverpb.Auth/Authenticate", Pair(user, password)).await {
                Ok(AuthenticateResponse { token }) => this.token = Some(token.parse().map_err(unexpected)?),
                // Authentication is not enabled.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                Err(status) => return Err(failure(status)),
            }
        }
        Ok(this)
    }

    pub async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        let key = key_name(&self.key, key);
        match action {
            Action::Setup => Ok(Output::default()),
            Action::Write { value } => {
                let key = if self.is_set { format!("{key}/{}", value.number()) } else { key };
                self.call::<()>("/etcdserverpb.KV/Put", Pair(key, value.to_string())).await.map_err(failure)?;
                Ok(Output::default())
            }
            Action::Delete { value } => {
                let range = Pair(format!("{key}/{}", value.number()), String::new());
                let DeleteRangeResponse { deleted } =
                    self.call("/etcdserverpb.KV/DeleteRange", range).await.map_err(failure)?;
                if_found(deleted > 0)
            }
            Action::CompareAndSet { expected, value } => {
                let compare = Compare { target: COMPARE_VALUE, key: key.clone(), value: expected.to_string() };
                let put = RequestOp { put: Some(Pair(key, value.to_string())) };
                let request = TxnRequest { compare: Some(compare), success: Some(put) };
                let TxnResponse { succeeded } = self.call("/etcdserverpb.KV/Txn", request).await.map_err(failure)?;
                if_found(succeeded)
            }
            Action::Read => {
                // "0" follows "/" in ASCII.
                let range =
                    if self.is_set { Pair(format!("{key}/"), format!("{key}0")) } else { Pair(key, String::new()) };
                let RangeResponse { kvs } = self.call("/etcdserverpb.KV/Range", range).await.map_err(failure)?;
                Ok(Output::of(kvs.iter().map(|found| String::from_utf8_lossy(&found.value))))
            }
            other => Err(unsupported(other)),
        }
    }

    async fn call<T: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        fields: impl Message + 'static,
    ) -> Result<T, Status> {
        self.grpc.ready().await.map_err(|_| Status::unavailable("the connection was closed"))?;
        let mut request = Request::new(fields);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        let codec = ProstCodec::<_, T>::default();
        Ok(self.grpc.unary(request, PathAndQuery::from_static(path), codec).await?.into_inner())
    }
}

/// Other errors may follow a proposal that is still applied.
fn failure(status: Status) -> Failure {
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => Failure::Refused(status.message().to_owned()),
        Code::OutOfRange => Failure::TooLong,
        _ => Failure::Uncertain(status.message().to_owned()),
    }
}
