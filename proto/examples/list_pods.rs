//! Lists the Pods of all Namespaces, with the CLI's current context.

use trellis_proto::api::{ListRequest, ObjectKey};
use trellis_proto::client::Contexts;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = Contexts::default_path();
    let contexts = Contexts::load(&path)?;
    let (name, context) = contexts.pick(None, &path)?;
    let connection = context.connect(name)?;

    let pods = ObjectKey { kind: "Pod".into(), ..Default::default() };
    let mut request = ListRequest { key: Some(pods), ..Default::default() };
    loop {
        // `call` retries on another member if this one fails.
        let list = |_| async { connection.resources().list(request.clone()).await };
        let page = connection.call(list).await?.into_inner();
        for key in page.items.into_iter().filter_map(|pod| pod.key) {
            println!("{}/{}", key.namespace, key.name);
        }
        if page.continue_token.is_empty() {
            return Ok(());
        }
        request.continue_token = page.continue_token;
    }
}
