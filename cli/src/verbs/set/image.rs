//! `set image`.

use serde_json::{Value, json};

use super::{Common, containers};
use crate::error::CliError;
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…, then CONTAINER=IMAGE…; the container * means all of them
    #[arg(value_name = "RESOURCE|CHANGE", required = true)]
    operands: Vec<String>,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (resources, words) = Common::split(&args.operands);
    let images: Vec<(&str, &str)> = words.iter().filter_map(|w| w.split_once('=')).collect();
    if images.is_empty() || images.len() < words.len() || images.iter().any(|(c, i)| c.is_empty() || i.is_empty()) {
        return Err(CliError::Usage("expected CONTAINER=IMAGE after the resources, such as web=nginx:1.29".into()));
    }
    args.common.update(session, &resources, "image updated", |spec| set(spec, &images)).await
}

fn set(spec: &mut Value, images: &[(&str, &str)]) -> Result<(), String> {
    for (name, image) in images {
        containers(spec, name)?.into_iter().for_each(|c| c["image"] = json!(image));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_containers_change() {
        let spec = |a: &str, b: &str| json!({"initContainers": [{"name": "a", "image": a, "tty": true}], "containers": [{"name": "b", "image": b}]});
        let after = |images: &[(&str, &str)]| {
            let mut changed = spec("x:1", "y:1");
            set(&mut changed, images).map(|()| changed)
        };
        assert_eq!(after(&[("a", "x:2")]), Ok(spec("x:2", "y:1")));
        assert_eq!(after(&[("*", "z")]), Ok(spec("z", "z")));
        assert_eq!(after(&[("c", "z")]), Err("unable to find container named \"c\"".into()));
    }
}
