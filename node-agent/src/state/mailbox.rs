//! The messages that a Pod's worker receives.
use k8s_openapi::api::core::v1::Pod;
use std::sync::Arc;
use tokio::sync::mpsc;
use trellis_image::Image;
use trellis_pod_machine::event::Event;

/// What the manager and the Pod's own tasks say to its worker.
#[derive(Debug)]
pub enum Message {
    /// The object's present state.
    Pod(Arc<Pod>),
    /// The object is gone from the API.
    Gone,
    /// The Pods were listed afresh. After a restore, the object has lost what was reported since the backup.
    Relisted,
    /// The node got, changed or lost its IPv6 address.
    NodeAddressChanged,
    /// netd lost its hold on the Pod's netns (it restarted).
    Reattach,
    /// Something for the machine.
    Event(Event),
    /// The image of a container is here: container, name asked for, image.
    Image(String, String, Arc<Image>),
    /// The image that was asked for is not to be had.
    ImageFailed {
        /// Whose it was to be.
        container: String,
        /// Its name.
        asked: String,
        /// In a word, as `ErrImagePull`.
        reason: String,
        /// In a sentence.
        message: String,
    },
    /// The limits of this version of the Pod were written to its cgroups, or why not.
    LimitsWritten(Arc<Pod>, Result<(), String>),
    /// A container of the shim ended.
    ShimExit(String, trellis_shim_protocol::Exit),
}

/// A worker's mailbox.
pub type Mailbox = mpsc::Sender<Message>;
