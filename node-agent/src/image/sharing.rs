//! Gives image sharing access to the node's Pods and limits.

use crate::context::Context;

impl trellis_image_sharing::Agent for Context {
    fn users(&self) -> trellis_image_sharing::Users {
        let mut users = trellis_image_sharing::Users::new();
        for view in self.registry.all() {
            for name in view.pod.spec.iter().flat_map(trellis_model::images::used_by_pod) {
                users.entry(name).or_default().extend(view.pod.metadata.namespace.clone());
            }
        }
        users
    }

    fn image_arrived(&self) {
        self.imported.notify_one();
    }

    fn images_in_use(&self) -> std::collections::BTreeSet<String> {
        super::gc::in_use(&self.images, &self.data_dir)
    }

    fn eviction_threshold(&self, disk: trellis_image::gc::Disk) -> trellis_image_sharing::Reserve {
        use crate::pressure::Signal;
        trellis_image_sharing::Reserve {
            bytes: self.pressure.threshold(Signal::DiskBytes, disk.capacity_bytes),
            files: self.pressure.threshold(Signal::DiskInodes, disk.capacity_files),
        }
    }
}
