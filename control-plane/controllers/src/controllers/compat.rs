//! The former paths and names of items that are now in `reconcile` and `leader`.

#![allow(missing_docs)]

pub use crate::leader::{Controllers, run};
pub use crate::reconcile::cache::meta;
pub use crate::reconcile::{AdmittedWriter, ClusterWriter, Engine, queue, recorder, writer};

pub mod bulk {
    pub use crate::reconcile::cache::metadata::{EventOrder, MetadataCache as Bulk};
}

pub mod cache {
    pub use super::shelf::Shelf;
    pub use crate::reconcile::builtin::node_of;
    pub use crate::reconcile::cache::{Cache, CacheError, Change, Meta, Owner};
}

pub mod driver {
    pub use crate::leader::{Controllers, run};
}

pub mod engine {
    pub use crate::controllers::Config;
    pub use crate::reconcile::{Engine, Transaction as Job};
}

pub mod object {
    pub use trellis_model::Typed as HasMeta;

    pub use crate::reconcile::{
        EventRecord as Note, Item, MetaEdit, Now, ObjectKey as ObjKey, Plan, TRANSACTION_BYTES, Write, controller_of,
        controller_ref,
    };
}

pub mod records {
    pub use crate::reconcile::cache::owners::OwnerGraph as Records;
}

pub mod shelf {
    pub use crate::reconcile::cache::typed::TypedStore as Shelf;
}

pub mod work {
    pub use crate::reconcile::ObjectKey as Work;
}
