//! Builds kustomizations, so that a patch is not taken for an object and a base is not checked twice.
//!
//! Only those that no other includes are built, and those that Flux or Argo CD applies.
//!
//! kustomize would download what is remote, so one that needs more than local files is built from a copy without those
//! entries. If a build fails, those that it includes are tried instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use trellis_cli_core::manifest::Budget;
use trellis_cli_core::manifest::program::RunError;
use trellis_cli_core::platform;

use super::kustomization::{Kustomization, folder_of};
use super::tools::BuildError;
use super::{Gap, Reader, canonical};
use crate::charts::{Coverage, elements};
use crate::report::Reason;

/// By canonical folder.
type Tree = BTreeMap<PathBuf, Kustomization>;

/// What a file is to the kustomizations.
pub(super) enum Role {
    /// A kustomization, or part of one that was built.
    Handled,
    Resource {
        namespace: Option<String>,
    },
    Auxiliary,
}

#[derive(Default)]
pub(super) struct Outcome {
    /// By canonical path.
    pub roles: BTreeMap<PathBuf, Role>,
    /// The files and folders whose objects lack a patch.
    pub unpatched: BTreeSet<PathBuf>,
}

/// The kustomizations that were built only as a part of others.
#[derive(Default)]
pub(super) struct Bases {
    tree: Tree,
    folders: BTreeSet<PathBuf>,
}

/// Reads the kustomizations among `files`, and all that they include.
fn read_tree(files: &[PathBuf], budget: &mut Budget) -> Tree {
    let (mut tree, mut seen) = (Tree::new(), BTreeSet::new());
    let mut pending: Vec<PathBuf> = files.iter().filter_map(|file| folder_of(file)).map(Path::to_owned).collect();
    // In order, so that a folder keeps the name under which it was given.
    let mut next = 0;
    while let Some(folder) = pending.get(next).cloned() {
        next += 1;
        let key = canonical(&folder);
        if seen.insert(key.clone())
            && let Some(found) = Kustomization::read(&folder, budget)
        {
            pending.extend(found.children.iter().cloned());
            tree.insert(key, found);
        }
    }
    tree
}

/// The kustomizations in these folders, and all that they include directly or indirectly.
fn with_included<'a>(tree: &'a Tree, mut pending: Vec<&'a PathBuf>) -> Vec<&'a Kustomization> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    while let Some(folder) = pending.pop() {
        if let Some(one) = tree.get(folder).filter(|_| seen.insert(folder)) {
            pending.extend(&one.children);
            found.push(one);
        }
    }
    found
}

/// kustomize blames a patch, generator or replacement whose target is in a base that was left out.
fn name_omitted(error: BuildError, omitted: &[String]) -> BuildError {
    const NO_TARGET: [&str; 4] =
        ["no matches for", "no resource matches", "cannot merge or replace", "nothing selected"];
    match error {
        BuildError::Run(_, RunError::Failed(message)) if !omitted.is_empty() => {
            if NO_TARGET.iter().any(|words| message.contains(words)) {
                return BuildError::BaseLeftOut(omitted.join(", "));
            }
            BuildError::FailedWithout(omitted.join(", "), message)
        }
        other => other,
    }
}

impl Reader<'_> {
    /// `prebuilt` is a folder whose output has been read already.
    pub(super) fn build_kustomizations(&mut self, files: &[PathBuf], prebuilt: Option<&PathBuf>) -> Outcome {
        let tree = read_tree(files, &mut self.inputs.budget);
        for one in tree.values().filter(|one| !one.missing.is_empty()) {
            self.inputs.fail(one.origin(), format!("resources not found: {}", one.missing.join(", ")));
        }
        let included: BTreeSet<&PathBuf> = tree.values().flat_map(|one| &one.children).collect();
        let mut pending: Vec<&PathBuf> = tree.keys().filter(|folder| !included.contains(folder)).rev().collect();
        let (mut built, mut failures) = (BTreeSet::<&PathBuf>::new(), BTreeMap::<&PathBuf, BuildError>::new());
        built.extend(with_included(&tree, prebuilt.into_iter().collect()).into_iter().flat_map(Kustomization::files));
        let mut roots: BTreeSet<&PathBuf> = prebuilt.into_iter().collect();
        while let Some(folder) = pending.pop().filter(|_| self.inputs.budget.exceeded.is_none()) {
            let Some(root) = tree.get(folder) else { continue };
            if built.contains(&root.file) || failures.contains_key(folder) {
                continue;
            }
            roots.insert(folder);
            let parts = with_included(&tree, vec![folder]);
            match self.build(root, &parts) {
                Ok(()) => built.extend(parts.into_iter().flat_map(Kustomization::files)),
                Err(why) => {
                    failures.insert(folder, why);
                    pending.extend(root.children.iter().rev());
                }
            }
        }
        let (mut outcome, mut patching) = (Outcome::default(), Vec::new());
        for (folder, one) in tree.iter().filter(|(_, one)| !built.contains(&one.file)) {
            self.report_unbuilt(one, failures.get(folder));
            for file in &one.auxiliary {
                outcome.roles.entry(file.clone()).or_insert(Role::Auxiliary);
            }
            for file in &one.resources {
                outcome.roles.insert(file.clone(), Role::Resource { namespace: one.namespace.clone() });
            }
            outcome.roles.insert(one.file.clone(), Role::Handled);
            patching.extend(one.has_patches.then_some(folder));
        }
        for part in with_included(&tree, patching) {
            outcome.unpatched.extend(part.resources.iter().chain(&part.children).cloned());
        }
        let bases = tree
            .iter()
            .filter(|(folder, one)| built.contains(&one.file) && !one.is_component && !roots.contains(folder));
        let folders = bases.map(|(folder, _)| folder.clone()).collect();
        outcome.roles.extend(built.into_iter().map(|file| (file.clone(), Role::Handled)));
        self.bases = Bases { tree, folders };
        outcome
    }

    /// Builds the bases that the new documents apply without an overlay.
    pub(super) fn build_applied_bases(&mut self) {
        let Bases { tree, mut folders } = std::mem::take(&mut self.bases);
        let mut next = self.expanded;
        while let Some(document) = self.inputs.documents.all.get(next) {
            next += 1;
            for applied in self.inputs.documents.applied_folders(document) {
                // In a folder without a kustomization, Flux applies the outermost ones.
                let is_outermost = |base: &&PathBuf| {
                    !base.ancestors().skip(1).any(|outer| outer.starts_with(&applied) && tree.contains_key(outer))
                };
                let inside = folders.range(applied.clone()..).take_while(|base| base.starts_with(&applied));
                let bases: Vec<PathBuf> = inside.filter(is_outermost).cloned().collect();
                for base in &bases {
                    folders.remove(base);
                    if let Err(why) = self.build(&tree[base], &with_included(&tree, vec![base])) {
                        self.report_unbuilt(&tree[base], Some(&why));
                    }
                }
            }
        }
        self.bases = Bases { tree, folders };
    }

    fn report_unbuilt(&mut self, one: &Kustomization, failure: Option<&BuildError>) {
        let why = failure.map_or_else(|| "it is part of a cycle".to_owned(), ToString::to_string);
        self.inputs.skip(one.origin(), Reason::Kustomization, &why);
        let has_objects = !one.resources.is_empty() || !one.children.is_empty();
        // Unlike kustomize, Flux allows files outside the folder.
        let is_broken =
            matches!(failure, Some(BuildError::Run(_, RunError::Failed(_)) | BuildError::FailedWithout(..)))
                && !why.contains("security; file");
        if one.has_patches && has_objects && !one.is_component {
            let lacks_base = matches!(failure, Some(BuildError::BaseLeftOut(_)));
            self.inputs.fail(one.origin(), if lacks_base { why } else { format!("cannot apply its patches: {why}") });
        } else if has_objects && is_broken {
            self.inputs.fail(one.origin(), why);
        }
        for release in &one.charts {
            let coverage = Coverage::Unrendered("its kustomization was not built".to_owned());
            self.inputs.charts.push((one.origin(), release.clone().into_chart(coverage)));
        }
    }

    fn build(&mut self, root: &Kustomization, parts: &[&Kustomization]) -> Result<(), BuildError> {
        // Many kustomizations can share their parts, and each build takes time and memory for all of them.
        for part in parts {
            self.inputs.budget.keep(&part.origin(), &part.local_content).ok_or(BuildError::Budget)?;
        }
        if let Some(entry) = parts.iter().find_map(|part| part.obstacle.clone()) {
            return Err(BuildError::NotLocal(entry));
        }
        if root.is_component {
            return Err(BuildError::Component);
        }
        let known_charts = self.inputs.charts.len();
        let is_local = parts.iter().all(|part| part.omitted.is_empty() && part.charts.is_empty());
        let built = if is_local { self.tools.kustomize(&root.folder) } else { self.build_copy(root, parts) };
        let text = built.inspect_err(|_| self.inputs.charts.truncate(known_charts))?;
        for part in parts.iter().filter(|part| !part.omitted.is_empty()) {
            let detail = format!("built without {}", part.omitted.join(", "));
            self.inputs.skip(part.origin(), Reason::Kustomization, &detail);
        }
        let charts = &self.inputs.charts[known_charts..];
        let lacks_values = charts.iter().any(|(_, chart)| matches!(chart.coverage, Coverage::Partial(_)));
        let source = canonical(&root.folder);
        for document in self.inputs.add_documents(&root.folder.display().to_string(), &text) {
            document.source = Some(source.clone());
            document.gap = lacks_values.then_some(Gap::Values);
        }
        Ok(())
    }

    /// Builds a copy that has only local entries, and the output of the charts that can be rendered.
    fn build_copy(&mut self, root: &Kustomization, parts: &[&Kustomization]) -> Result<String, BuildError> {
        let scratch = platform::private_temporary_directory()?;
        let root_of = |path: &Path| path.ancestors().last().map(Path::to_owned).unwrap_or_default();
        let copy_of = |path: &Path| scratch.path().join(path.strip_prefix(root_of(path)).unwrap_or(path));
        for file in parts.iter().flat_map(|part| part.files()).collect::<BTreeSet<_>>() {
            let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
            self.inputs.budget.charge_text(&file.display().to_string(), bytes).ok_or(BuildError::Budget)?;
            let copy = copy_of(file);
            copy.parent().map_or(Ok(()), fs::create_dir_all)?;
            std::io::copy(&mut fs::File::open(file)?, &mut fs::File::create(copy)?)?;
        }
        let mut omitted: Vec<String> = parts.iter().flat_map(|part| part.omitted.clone()).collect();
        for part in parts {
            // kustomize refuses a kustomization without entries, so this file is listed even if it is empty.
            let (name, mut rendered) = (".trellis-charts.yaml", String::new());
            for release in &part.charts {
                let (text, chart) = self.render(release.clone());
                self.inputs.budget.charge_text(&part.origin(), text.len()).ok_or(BuildError::Budget)?;
                rendered.push_str(&text);
                if matches!(chart.coverage, Coverage::Unrendered(_)) {
                    omitted.push(format!("the chart {}", chart.name));
                }
                self.inputs.charts.push((part.origin(), chart));
            }
            let mut content = part.local_content.clone();
            let resources: Value = elements(&content["resources"]).cloned().chain([name.into()]).collect();
            content["resources"] = resources;
            fs::write(copy_of(&part.file).with_file_name(name), rendered)?;
            fs::write(copy_of(&part.file), content.to_string())?;
        }
        self.tools.kustomize(&copy_of(&canonical(&root.folder))).map_err(|error| name_omitted(error, &omitted))
    }
}
