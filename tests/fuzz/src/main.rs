//! Coverage-guided fuzz targets for the project's own parsers. `scripts/fuzz` builds and runs this program;
//! `TRELLIS_FUZZ_TARGET` selects the target.
//!
//! The parsers are included as source files. This instruments them together with the targets, exposes their private
//! items, and avoids compiling the rest of their crates' dependencies.

#![no_main]
#![allow(dead_code, unused_imports, reason = "the included files contain more than the targets use")]

// The included files import a few types from these crates; `stand_ins` provides them.
extern crate self as k8s_openapi;
extern crate self as oci_client;
extern crate self as trellis_image;
extern crate self as trellis_model;
extern crate self as trellis_proto;
extern crate self as trellis_sandbox;

mod stand_ins;
mod targets;

#[path = "../../../gossip/src"]
mod gossip {
    pub mod config;
    pub mod health;
    pub mod identity;
    pub mod machine;
    pub mod outbox;
    pub mod seal;
    pub mod view;
}

#[path = "../../../node-agent/image/src"]
mod image {
    pub mod members;
    pub mod name;
    pub mod unpack;
}

#[path = "../../../model/src"]
mod model {
    pub mod duration;
    pub mod field;
    pub mod jsonpath;
    pub mod names;
    pub mod quantity;
    pub mod selector;
}

#[path = "../../../control-plane/transport/src/rest"]
mod rest {
    pub mod protobuf;
    #[path = "streams/spdy/frame.rs"]
    pub mod spdy;
}

#[path = "../../../control-plane/expressions/src"]
mod expressions {
    pub mod budget;
    pub mod formats;
    pub mod pattern;
}

#[path = "../../../control-plane/expressions/src/cel/mod.rs"]
mod cel;

#[path = "../../../proto/src/backup/mod.rs"]
mod backup;

#[path = "../../../node-agent/volume/src/transfer"]
mod transfer {
    pub mod archive;
}

#[path = "../../../node-agent/volume/src"]
mod volume {
    pub mod layout;
}

#[path = "../../../lab/history/src/checker/mod.rs"]
mod checker;

#[path = "../../../lab/history/src"]
mod histories {
    pub mod difference;
    pub mod failure;
    pub mod file;
    pub mod guarantee;
    pub mod history;
    pub mod imported;
    pub mod jepsen;
    pub mod outcome;
    pub mod result;
    pub mod transaction;

    pub type Seconds = f64;
}

// The included files expect these at the root of their crate.
use {expressions::*, gossip::*, histories::*, image::*, jiff, model::*, stand_ins::*, volume::*};

static TARGET: std::sync::LazyLock<targets::Target> = std::sync::LazyLock::new(targets::from_environment);

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
