//! Minimal replacements for what the included source files import from large crates. None of them parses anything.

/// `oci_client::Reference`, reduced to the full name.
pub struct Reference(pub String);

impl Reference {
    pub fn with_tag(registry: String, path: String, tag: String) -> Self {
        Self(format!("{registry}/{path}:{tag}"))
    }

    pub fn with_digest(registry: String, path: String, digest: String) -> Self {
        Self(format!("{registry}/{path}@{digest}"))
    }

    pub fn with_tag_and_digest(registry: String, path: String, tag: String, digest: String) -> Self {
        Self(format!("{registry}/{path}:{tag}@{digest}"))
    }
}

#[derive(Debug)]
pub enum ImageError {
    Name { name: String, reason: String },
}

pub mod apimachinery {
    pub mod pkg {
        pub mod api {
            pub mod resource {
                pub struct Quantity(pub String);
            }
        }

        pub mod apis {
            pub mod meta {
                pub mod v1 {
                    pub struct LabelSelector {
                        pub match_labels: Option<std::collections::BTreeMap<String, String>>,
                        pub match_expressions: Option<Vec<LabelSelectorRequirement>>,
                    }

                    pub struct LabelSelectorRequirement {
                        pub key: String,
                        pub operator: String,
                        pub values: Option<Vec<String>>,
                    }
                }
            }
        }
    }
}

pub mod compat {
    pub enum Object {}

    pub fn fields_of(object: &Object) -> Vec<(&'static str, String)> {
        match *object {}
    }

    pub fn supported_fields() {}
}

pub mod resource {
    pub struct Resource;

    impl Resource {
        pub fn name(&self) -> &'static str {
            "Pod"
        }

        pub fn selectable_fields(&self) -> impl Iterator<Item = &'static str> {
            ["metadata.name", "spec.nodeName"].into_iter()
        }
    }
}

pub mod page_cache {
    pub fn write_back(file: &std::fs::File) -> std::io::Result<()> {
        file.sync_data()
    }

    #[derive(Debug, Default)]
    pub struct Writeback;

    impl Writeback {
        pub fn wrote(&self, _: &std::fs::File, _: u64) -> std::io::Result<()> {
            Ok(())
        }
    }
}

pub mod pki;
#[path = "../../../../node-agent/image/src/store/sharing/pax.rs"]
pub mod sharing;
pub mod store;

/// Both `trellis_proto::api` and `k8s_openapi::api`.
pub mod api {
    include!(concat!(env!("OUT_DIR"), "/trellis.api.v1.rs"));

    pub mod admissionregistration {
        pub mod v1 {
            pub struct MatchCondition {
                pub name: String,
                pub expression: String,
            }
        }
    }
}

pub mod recovery {
    pub const VERSION: u32 = 1;

    #[derive(serde::Deserialize)]
    pub struct Manifest {
        pub version: u32,
    }
}

pub mod rbac {
    #[derive(Debug, Clone, Copy, Default)]
    pub struct ResourceAccess<'a> {
        pub verb: &'a str,
        pub group: &'a str,
        pub resource: &'a str,
        pub subresource: &'a str,
        pub namespace: &'a str,
        pub name: &'a str,
    }

    pub enum Access<'a> {
        Resource(ResourceAccess<'a>),
        Path { verb: &'a str, path: &'a str },
    }
}
