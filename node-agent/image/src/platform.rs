//! Chooses among the platforms of a multi-platform image.

use serde::Deserialize;

/// The platform of an index entry or an image configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    pub os: String,
    pub architecture: String,
    pub variant: Option<String>,
}

/// How well a platform fits this node; lower is better.
pub(crate) type Rank = (u8, u32);

/// For an index entry that names no platform: it may fit, but any that says so is better.
pub(crate) const UNSPECIFIED: Rank = (2, 0);

/// This node's architecture, by its OCI name.
pub(crate) fn native() -> &'static str {
    oci_name(std::env::consts::ARCH)
}

fn oci_name(architecture: &str) -> &str {
    match architecture {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "x86" | "i386" => "386",
        "powerpc64" => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

impl Platform {
    /// `None` if this node cannot run it.
    pub fn rank(&self) -> Option<Rank> {
        self.rank_on(native())
    }

    fn rank_on(&self, node: &str) -> Option<Rank> {
        let architecture = oci_name(&self.architecture);
        let emulated = match (node, architecture) {
            _ if self.os != "linux" => return None,
            _ if node == architecture => 0,
            ("amd64", "386") | ("arm64", "arm") => 1,
            _ => return None,
        };
        // Every CPU runs the baseline; a higher variant may die of SIGILL.
        let baseline = match architecture {
            "arm64" => 8,
            "arm" => 7,
            _ => 1,
        };
        let variant = self.variant.as_deref().unwrap_or_default().trim_start_matches('v');
        let (major, minor) = variant.split_once('.').unwrap_or((variant, "0"));
        let (major, minor) = (major.parse::<u8>().unwrap_or(baseline), minor.parse::<u8>().unwrap_or(0));
        let distance = u32::from(major.abs_diff(baseline)) << 8 | u32::from(minor);
        Some((emulated, u32::from(major > baseline) << 16 | distance))
    }
}

impl crate::Image {
    /// A warning if the image was built for a platform that this node cannot run.
    #[must_use]
    pub fn platform_warning(&self) -> Option<String> {
        let (os, architecture) = (self.config.os().to_string(), self.config.architecture().to_string());
        let built_for = format!("{os}/{architecture}");
        let name = self.names.first().unwrap_or(&self.id);
        Platform { os, architecture, variant: None }.rank().is_none().then(|| {
            format!(
                "image {name} is built for {built_for}, but this node is linux/{}; expect \"exec format error\"",
                native()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_baseline_variant_of_the_nodes_architecture_comes_first() {
        let rank = |node: &str, text: &str| {
            let mut parts = text.split('/').map(str::to_owned);
            let (os, architecture) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            Platform { os, architecture, variant: parts.next() }.rank_on(node)
        };
        for (node, best_first) in [
            ("amd64", ["linux/amd64", "linux/amd64/v2", "linux/amd64/v4", "linux/386"]),
            ("arm64", ["linux/arm64/v8", "linux/arm64/v8.2", "linux/arm64/v9", "linux/arm/v7"]),
            ("arm", ["linux/arm/v7", "linux/arm/v6", "linux/arm/v5", "linux/arm/v8"]),
        ] {
            let ranks = best_first.map(|platform| rank(node, platform));
            assert!(ranks[0].is_some() && ranks.is_sorted_by(|a, b| a < b), "{node}: {ranks:?}");
        }
        assert_eq!(rank("amd64", "linux/amd64/v1"), rank("amd64", "linux/amd64"));
        assert_eq!(["linux/arm64", "windows/amd64", "unknown/unknown"].map(|p| rank("amd64", p)), [None; 3]);
    }
}
