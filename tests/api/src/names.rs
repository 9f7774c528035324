//! Reads the modules of all library crates, and resolves names through imports and re-exports.

use crate::macros;
use anyhow::{Context, Result};
use proc_macro2::TokenStream;
use quote::ToTokens;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use syn::{Attribute, Item, ItemImpl, Type, UseTree, Visibility};

/// An index into the workspace's modules.
pub type ModuleId = usize;

/// What a name stands for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Module(ModuleId),
    /// An index into [`Workspace::items`].
    Item(usize),
    /// A path that is not defined in the sources.
    External(String),
}

enum Source {
    Defined(Target),
    Imported(Vec<String>),
}

/// The name of a glob import is `*`.
struct Binding {
    name: String,
    is_public: bool,
    source: Source,
}

#[derive(Default)]
struct Module {
    parent: Option<ModuleId>,
    bindings: Vec<Binding>,
}

/// The library crates of a workspace.
#[derive(Default)]
pub struct Workspace {
    crates: BTreeMap<String, ModuleId>,
    modules: Vec<Module>,
    /// Each with its module and its own name.
    pub items: Vec<(ModuleId, String, Item)>,
    /// By their type, or by their trait if the type is not ours.
    pub impls: BTreeMap<Target, Vec<(ModuleId, ItemImpl)>>,
    /// All paths that other crates can name, the shortest first.
    pub public: Vec<(String, Target)>,
    /// `(A, B)` for each `impl<T: A> B for T`.
    pub implied_traits: Vec<(String, String)>,
    unsorted_impls: Vec<(ModuleId, ItemImpl)>,
    /// The bindings that are being resolved, since imports can form cycles.
    resolving: RefCell<BTreeSet<(ModuleId, usize)>>,
}

/// Whether one of the attributes reads `text`, spaces aside.
pub fn has_attribute(attributes: &[Attribute], text: &str) -> bool {
    let plain = attributes.iter().filter(|attribute| attribute.meta.require_name_value().is_err());
    plain.map(|attribute| attribute.meta.to_token_stream().to_string()).any(|found| found.replace(' ', "") == text)
}

/// Whether other crates may rely on an item, provided that they can reach it.
pub fn is_public(visibility: &Visibility, attributes: &[Attribute]) -> bool {
    matches!(visibility, Visibility::Public(_)) && !has_attribute(attributes, "cfg(test)") && !has_attribute(attributes, "doc(hidden)")
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

fn parse(path: &Path) -> Result<Vec<Item>> {
    let source = read(path)?;
    let file = syn::parse_file(&without_bodies(&source)).or_else(|_| syn::parse_file(&source));
    Ok(file.with_context(|| format!("parse {}", path.display()))?.items)
}

/// Drops comments and the bodies of functions by rustfmt's indentation, since they would take most of the time.
fn without_bodies(source: &str) -> String {
    let (mut lines, mut kept) = (source.lines().peekable(), Vec::new());
    while let Some(line) = lines.next() {
        let code = line.trim_start();
        if code.starts_with("//") {
            continue;
        }
        kept.push(line);
        if code.ends_with('{') && code.split(' ').take(3).any(|word| word == "fn") {
            let deeper = " ".repeat(line.len() - code.len() + 1);
            while lines.next_if(|line| line.is_empty() || line.starts_with(&deeper)).is_some() {}
        }
    }
    kept.join("\n")
}

/// The strings between `start` and `end` in the manifest of `dir`.
fn manifest_strings(dir: &Path, start: &str, end: char) -> Result<Vec<String>> {
    let manifest = read(&dir.join("Cargo.toml"))?;
    let value = manifest.split(start).nth(1).and_then(|rest| rest.split(end).next()).unwrap_or_default();
    Ok(value.split('"').skip(1).step_by(2).map(Into::into).collect())
}

impl Workspace {
    /// Reads the package in `root` and the members of its workspace.
    pub fn read(root: &Path) -> Result<Self> {
        let mut this = Self::default();
        let members = manifest_strings(root, "\nmembers = [", ']')?.into_iter().map(|member| root.join(member));
        for dir in members.chain([root.into()]).filter(|dir| dir.join("src/lib.rs").exists()) {
            let name = manifest_strings(&dir, "\nname = ", '\n')?.concat().replace('-', "_");
            let module = this.add_module(None, &dir.join("src"), parse(&dir.join("src/lib.rs"))?)?;
            this.crates.insert(name, module);
        }
        for (module, block) in std::mem::take(&mut this.unsorted_impls) {
            let of_type = if let Type::Path(own) = &*block.self_ty { Some(&own.path) } else { None };
            let paths = of_type.into_iter().chain(block.trait_.iter().map(|(path, _)| path));
            let owner = paths.map(|path| this.resolve_type(module, path)).find(|target| matches!(target, Target::Item(_)));
            if let (Some((implemented, _)), Some(any)) = (&block.trait_, block.generics.type_params().next())
                && of_type.is_some_and(|path| path.is_ident(&any.ident))
                && let [syn::TypeParamBound::Trait(bound)] = Vec::from_iter(&any.bounds)[..]
            {
                this.implied_traits.extend(segments(&bound.path).pop().zip(segments(implemented).pop()));
            }
            if let Some(owner) = owner {
                this.impls.entry(owner).or_default().push((module, block));
            }
        }
        this.public = this.public_paths();
        Ok(this)
    }

    /// `dir` has the files of the module's children.
    fn add_module(&mut self, parent: Option<ModuleId>, dir: &Path, mut items: Vec<Item>) -> Result<ModuleId> {
        let (id, mut rules) = (self.modules.len(), BTreeMap::<_, TokenStream>::new());
        self.modules.push(Module { parent, ..Module::default() });
        items.reverse();
        while let Some(item) = items.pop() {
            match item {
                Item::Mod(child) if !has_attribute(&child.attrs, "cfg(test)") => {
                    let dir = dir.join(child.ident.to_string());
                    let file = Some(dir.with_extension("rs")).filter(|file| file.exists()).unwrap_or_else(|| dir.join("mod.rs"));
                    let content = child.content.map_or_else(|| parse(&file), |(_, items)| Ok(items))?;
                    let source = Source::Defined(Target::Module(self.add_module(Some(id), &dir, content)?));
                    self.bind(id, &child.ident, is_public(&child.vis, &child.attrs), source);
                }
                Item::Use(import) => self.add_import(id, is_public(&import.vis, &import.attrs), &[], &import.tree),
                Item::Impl(block) if !has_attribute(&block.attrs, "cfg(test)") => self.unsorted_impls.push((id, block)),
                Item::Macro(syn::ItemMacro { ident: Some(name), mac, .. }) => drop(rules.insert(name, mac.tokens)),
                Item::Macro(syn::ItemMacro { mac, .. }) => {
                    let rule = mac.path.get_ident().and_then(|name| rules.get(name));
                    items.extend(rule.and_then(|rule| macros::expand(rule, mac.tokens)).into_iter().flatten().rev());
                }
                item => self.add_item(id, item),
            }
        }
        Ok(id)
    }

    fn bind(&mut self, module: ModuleId, name: &impl ToString, is_public: bool, source: Source) {
        self.modules[module].bindings.push(Binding { name: name.to_string(), is_public, source });
    }

    fn add_item(&mut self, module: ModuleId, item: Item) {
        let (name, visibility, attributes) = match &item {
            Item::Const(it) => (&it.ident, &it.vis, &it.attrs),
            Item::Enum(it) => (&it.ident, &it.vis, &it.attrs),
            Item::Fn(it) => (&it.sig.ident, &it.vis, &it.attrs),
            Item::Static(it) => (&it.ident, &it.vis, &it.attrs),
            Item::Struct(it) => (&it.ident, &it.vis, &it.attrs),
            Item::Trait(it) => (&it.ident, &it.vis, &it.attrs),
            Item::Type(it) => (&it.ident, &it.vis, &it.attrs),
            _ => return,
        };
        // `type Old = New` is as good as a re-export.
        let source = if let Item::Type(alias) = &item
            && let Type::Path(other) = &*alias.ty
            && other.path.segments.iter().all(|segment| segment.arguments.is_none())
        {
            Source::Imported(segments(&other.path))
        } else {
            Source::Defined(Target::Item(self.items.len()))
        };
        self.bind(module, name, is_public(visibility, attributes), source);
        self.items.push((module, name.to_string(), item));
    }

    fn add_import(&mut self, module: ModuleId, is_public: bool, prefix: &[String], tree: &UseTree) {
        let with =
            |name: &syn::Ident| if name == "self" && !prefix.is_empty() { prefix.to_vec() } else { [prefix, &[name.to_string()]].concat() };
        let (name, path) = match tree {
            UseTree::Path(step) => return self.add_import(module, is_public, &with(&step.ident), &step.tree),
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.add_import(module, is_public, prefix, tree)),
            // A macro or a function, as in `anyhow::anyhow`. It must not hide the crate.
            UseTree::Name(last) if !is_public && prefix == [last.ident.to_string()] => return,
            UseTree::Name(last) => (with(&last.ident).pop().unwrap_or_default(), with(&last.ident)),
            UseTree::Rename(last) => (last.rename.to_string(), with(&last.ident)),
            UseTree::Glob(_) => ("*".into(), prefix.to_vec()),
        };
        self.bind(module, &name, is_public, Source::Imported(path));
    }

    /// The entries of a module that are called `wanted`, or else all public ones. A module and a function can share a name.
    fn entries(&self, module: ModuleId, wanted: Option<&str>) -> Vec<(String, Target)> {
        let (bindings, mut found) = (&self.modules[module].bindings, Vec::new());
        for (index, Binding { name, is_public, source }) in bindings.iter().enumerate() {
            let is_relevant = wanted.map_or(*is_public, |wanted| name == wanted || name == "*");
            if !is_relevant || !self.resolving.borrow_mut().insert((module, index)) {
                continue;
            }
            let targets = match source {
                Source::Defined(target) => vec![target.clone()],
                Source::Imported(path) => self.resolve(module, path),
            };
            for target in targets {
                if name != "*" {
                    found.push((name.clone(), target));
                } else if let Target::Module(other) = target {
                    found.extend(self.entries(other, wanted).into_iter().filter(|(name, _)| bindings.iter().all(|own| own.name != *name)));
                }
            }
            self.resolving.borrow_mut().remove(&(module, index));
        }
        // A re-export of a function does not make the private module of the same name public.
        let is_private = |target: &Target| match target {
            Target::Module(child) => self.modules[*child].parent.is_some_and(|parent| {
                self.modules[parent].bindings.iter().any(|own| !own.is_public && matches!(&own.source, Source::Defined(it) if it == target))
            }),
            _ => false,
        };
        found.retain(|(_, target)| wanted.is_some() || !is_private(target));
        found
    }

    fn ancestors(&self, module: ModuleId) -> impl Iterator<Item = ModuleId> {
        std::iter::successors(Some(module), |module| self.modules[*module].parent)
    }

    fn resolve(&self, module: ModuleId, path: &[String]) -> Vec<Target> {
        let Some((name, above)) = path.split_last() else { return vec![Target::Module(module)] };
        let step = |scope| match (scope, name.as_str()) {
            (scope, "self") => vec![scope],
            (_, "crate") => self.ancestors(module).last().map(Target::Module).into_iter().collect(),
            (Target::Module(scope), "super") => self.modules[scope].parent.map(Target::Module).into_iter().collect(),
            (Target::Module(scope), _) => self.entries(scope, Some(name)).into_iter().map(|(_, target)| target).collect(),
            (Target::External(scope), _) => vec![Target::External(format!("{scope}::{name}"))],
            (Target::Item(_), _) => Vec::new(),
        };
        let mut found: Vec<Target> = self.resolve(module, above).into_iter().flat_map(step).collect();
        if found.is_empty() {
            found.push(self.crates.get(name).map_or_else(|| Target::External(name.clone()), |root| Target::Module(*root)));
        }
        found
    }

    /// The type or trait that `path` names in `module`.
    pub fn resolve_type(&self, module: ModuleId, path: &syn::Path) -> Target {
        self.resolve(module, &segments(path)).swap_remove(0)
    }

    fn public_paths(&self) -> Vec<(String, Target)> {
        let mut paths: Vec<_> = self.crates.iter().map(|(name, root)| (name.clone(), Target::Module(*root))).collect();
        let mut next = 0;
        while let Some((path, target)) = paths.get(next).cloned() {
            if let Target::Module(module) = target {
                let entries: BTreeSet<_> = self.entries(module, None).into_iter().collect();
                paths.extend(entries.into_iter().map(|(name, target)| (format!("{path}::{name}"), target)));
            }
            next += 1;
        }
        paths
    }
}

fn segments(path: &syn::Path) -> Vec<String> {
    path.segments.iter().map(|segment| segment.ident.to_string()).collect()
}
