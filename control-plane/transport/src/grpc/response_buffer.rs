//! Answers on their way out: who asks for much and reads nothing would fill the memory with them.

use std::sync::Arc;

use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::{Response, Status};
use trellis_apiserver::auth::Caller;

use crate::limits::{Limits, Permit};

/// What an answer holds until it was sent.
#[derive(Debug, Clone)]
struct Unsent {
    _held: Arc<(Permit, Option<Permit>)>,
}

/// The answer to a call, which keeps its place, and takes room for its bytes, until [`until_sent`] lets go of them.
///
/// # Errors
/// RESOURCE_EXHAUSTED when the caller leaves too much unread.
pub fn answer<T: prost::Message>(
    limits: &Limits,
    (caller, place): (Caller, Permit),
    reply: T,
) -> Result<Response<T>, Status> {
    let room = limits.unread(caller, reply.encoded_len())?;
    let mut response = Response::new(reply);
    response.extensions_mut().insert(Unsent { _held: Arc::new((place, room)) });
    Ok(response)
}

/// Ties what the answer holds to its body, which goes when it was sent or nobody waits for it any more.
pub(crate) fn until_sent(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<Unsent>() {
        Some(unsent) => response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &unsent;
                frame
            }))
        }),
        None => response,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use bytes::Bytes;
    use http_body_util::Full;
    use tonic::{Code, Request};
    use trellis_proto::api::ObjectReply;
    use trellis_proto::identity::Identity;
    use trellis_proto::server::PeerInfo;

    use super::*;

    #[test]
    fn what_nobody_reads_takes_room() {
        let limits = Limits::default();
        let ask = |identity: Identity| {
            let mut request = Request::new(());
            let peer = PeerInfo { identity: Some(identity), address: String::new(), certificate: None, key: None };
            request.extensions_mut().insert(peer);
            let reply = ObjectReply { warnings: vec!["x".repeat(10 << 20)], ..ObjectReply::default() };
            let answer = answer(&limits, limits.call(&request).unwrap(), reply)?;
            let mut response = http::Response::new(Body::new(Full::new(Bytes::from_static(b"x"))));
            *response.extensions_mut() = answer.into_parts().2;
            Ok::<_, Status>(until_sent(response))
        };
        let agent = || Identity::Agent("n1".into());
        let mut unread: Vec<_> = (0..6).map(|_| ask(agent()).unwrap()).collect();
        assert_eq!(ask(agent()).unwrap_err().code(), Code::ResourceExhausted);
        ask(Identity::Agent("n2".into())).unwrap();
        let people: Vec<_> = (0..20).map(|_| ask(Identity::Admin("a".into())).unwrap()).collect();
        assert_eq!(people.len(), 20, "they may have all that there is");
        unread.pop();
        ask(agent()).unwrap();
    }
}
