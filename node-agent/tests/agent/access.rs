//! The access table, compared with what the agent serves.
use crate::common::Node;
use prost::Message;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

/// The parts of `google.protobuf.FileDescriptorSet` that name services.
#[derive(Message)]
struct Descriptors {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
}

/// A member gets UNIMPLEMENTED for an unknown method, unless the service is served and has no entry.
#[tokio::test(flavor = "multi_thread")]
async fn every_served_service_has_an_entry() {
    let Some(node) = Node::start("access").await else { return };
    let channel = node.channel().await;
    for file in Descriptors::decode(trellis_proto::DESCRIPTORS).unwrap().files {
        for service in file.services {
            let path = format!("/{}.{}/NoSuchMethod", file.package, service.name);
            let request = http::Request::post(&path).body(Body::empty()).unwrap();
            let response = channel.clone().oneshot(request).await.unwrap();
            let status = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(status.code(), Code::Unimplemented, "{path}: the service needs an entry in CALLERS");
        }
    }
}
