//! What a program can rely on in one public item. A compatible change keeps each of these lines as it is.

use crate::names::{Target, Workspace, has_attribute, is_public};
use crate::render::Scope;
use std::collections::BTreeSet;
use syn::punctuated::Punctuated;
use syn::{Attribute, Field, Fields, ImplItem, Item, ItemEnum, ItemImpl, ItemTrait, Token, TraitItem};

/// Begins the one fact that may change: the list of what a trait's implementations must define can get shorter.
pub const REQUIRES: &str = "requires only: ";

/// The first fact says what kind of item it is.
pub fn of(workspace: &Workspace, target: &Target) -> Vec<String> {
    let (module, own_name, item) = match target {
        Target::Module(_) => return vec!["mod".into()],
        Target::External(path) => return vec![format!("= {path}")],
        Target::Item(item) => &workspace.items[*item],
    };
    let scope = Scope { workspace, module: *module, own_name };
    let mut facts = match item {
        Item::Const(it) => vec![format!("const: {}", scope.ty(&it.ty))],
        Item::Static(it) => vec![format!("static: {}", scope.ty(&it.ty))],
        Item::Fn(it) => scope.function("", &it.sig),
        Item::Type(it) => vec![format!("type{} = {}", scope.generics(&it.generics), scope.ty(&it.ty))],
        Item::Struct(it) => {
            let fields = fields(scope, &it.fields, &it.attrs, |field| is_public(&field.vis, &field.attrs));
            [vec![format!("struct{}", scope.generics(&it.generics))], derives(scope, &it.attrs), fields].concat()
        }
        Item::Enum(it) => [vec![format!("enum{}", scope.generics(&it.generics))], derives(scope, &it.attrs), variants(scope, it)].concat(),
        Item::Trait(it) => of_trait(scope, it),
        _ => Vec::new(),
    };
    for (module, block) in workspace.impls.get(target).into_iter().flatten() {
        facts.extend(of_impl(Scope { module: *module, ..scope }, block, matches!(item, Item::Trait(_))));
    }
    for (given, implied) in &workspace.implied_traits {
        facts.extend(facts.contains(&format!("impl {given}")).then(|| format!("impl {implied}")));
    }
    facts
}

fn sorted(names: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(names.map(|name| name.to_string()).collect::<BTreeSet<_>>()).join(", ")
}

fn derives(scope: Scope<'_>, attributes: &[Attribute]) -> Vec<String> {
    let lists = attributes.iter().filter(|attribute| attribute.path().is_ident("derive"));
    let traits = lists.flat_map(|list| list.parse_args_with(Punctuated::<syn::Path, Token![,]>::parse_terminated)).flatten();
    traits.map(|path| format!("impl {}", scope.trait_name(&path))).collect()
}

/// If other crates can write a literal, the set of fields is a fact too.
fn fields(scope: Scope<'_>, fields: &Fields, attributes: &[Attribute], is_visible: fn(&Field) -> bool) -> Vec<String> {
    let names = || fields.members().map(|member| quote::quote!(#member).to_string());
    let visible = names().zip(fields).filter(|(_, field)| is_visible(field));
    let mut facts: Vec<_> = visible.map(|(name, field)| format!("field {name}: {}", scope.ty(&field.ty))).collect();
    if facts.len() == fields.len() && !has_attribute(attributes, "non_exhaustive") {
        facts.push(if matches!(fields, Fields::Unit) { "no fields".into() } else { format!("all fields: {}", sorted(names())) });
    }
    facts
}

fn variants(scope: Scope<'_>, it: &ItemEnum) -> Vec<String> {
    let mut facts = Vec::new();
    for variant in &it.variants {
        let details = fields(scope, &variant.fields, &variant.attrs, |_| true);
        facts.push(format!("variant {}", variant.ident));
        facts.extend(details.iter().map(|detail| format!("variant {}, {detail}", variant.ident)));
    }
    if !has_attribute(&it.attrs, "non_exhaustive") {
        facts.push(format!("all variants: {}", sorted(it.variants.iter().map(|variant| &variant.ident))));
    }
    facts
}

fn of_trait(scope: Scope<'_>, it: &ItemTrait) -> Vec<String> {
    let bounds = |bounds: &Punctuated<_, _>| sorted(bounds.iter().map(|bound| scope.bound(bound)));
    let mut facts = vec![format!("trait{}", scope.generics(&it.generics)), format!("supertraits: {}", bounds(&it.supertraits))];
    let mut required = Vec::new();
    for member in &it.items {
        let (name, has_default, details) = match member {
            TraitItem::Fn(it) => (&it.sig.ident, it.default.is_some(), scope.function(&it.sig.ident.to_string(), &it.sig)),
            TraitItem::Const(it) => (&it.ident, it.default.is_some(), vec![format!("const {}: {}", it.ident, scope.ty(&it.ty))]),
            TraitItem::Type(it) => (&it.ident, it.default.is_some(), vec![format!("type {}: {}", it.ident, bounds(&it.bounds))]),
            _ => continue,
        };
        facts.extend(details);
        required.extend((!has_default).then_some(name));
    }
    facts.push(format!("{REQUIRES}{}", sorted(required.into_iter())));
    facts
}

fn of_impl(scope: Scope<'_>, block: &ItemImpl, is_listed_with_trait: bool) -> Vec<String> {
    let member = |member: &ImplItem| match member {
        ImplItem::Fn(it) if is_public(&it.vis, &it.attrs) => scope.function(&it.sig.ident.to_string(), &it.sig),
        ImplItem::Const(it) if is_public(&it.vis, &it.attrs) => vec![format!("const {}: {}", it.ident, scope.ty(&it.ty))],
        _ => Vec::new(),
    };
    match &block.trait_ {
        None => block.items.iter().flat_map(member).collect(),
        Some(_) if is_listed_with_trait => vec![format!("impl for {}", scope.ty(&block.self_ty))],
        Some((path, _)) if path.is_ident("Drop") || !is_nameable(scope, path) => Vec::new(),
        Some((path, _)) => vec![format!("impl {}", scope.trait_name(path))],
    }
}

/// Whether other crates can name a trait and its arguments, as in `From<Argument>`.
fn is_nameable(scope: Scope<'_>, path: &syn::Path) -> bool {
    let target = scope.workspace.resolve_type(scope.module, path);
    let mut arguments = path.segments.iter().flat_map(|segment| match &segment.arguments {
        syn::PathArguments::AngleBracketed(list) => Vec::from_iter(&list.args),
        _ => Vec::new(),
    });
    (!matches!(target, Target::Item(_)) || scope.workspace.public.iter().any(|(_, public)| *public == target))
        && !arguments.any(|argument| matches!(argument, syn::GenericArgument::Type(syn::Type::Path(ty)) if !is_nameable(scope, &ty.path)))
}
