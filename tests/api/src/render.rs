//! Prints types and signatures so that the text does not depend on imports, formatting, or the names of parameters and lifetimes.

use crate::names::{ModuleId, Target, Workspace};
use quote::{ToTokens, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, GenericArgument, GenericParam, Generics, Path, PathArguments, ReturnType, Signature, Type};

/// Where something is written.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub workspace: &'a Workspace,
    pub module: ModuleId,
    /// What `Self` stands for.
    pub own_name: &'a str,
}

fn text(tokens: &impl ToTokens) -> String {
    const TIGHT: [(&str, &str); 10] = [
        (" :: ", "::"),
        (" <", "<"),
        ("< ", "<"),
        (" ,", ","),
        (" >", ">"),
        ("& ", "&"),
        (" :", ":"),
        (" ;", ";"),
        (",>", ">"),
        (",)", ")"),
    ];
    TIGHT.iter().fold(tokens.to_token_stream().to_string(), |text, (loose, tight)| text.replace(loose, tight))
}

impl Scope<'_> {
    fn print<T: Clone + ToTokens>(mut self, node: &T, visit: fn(&mut Self, &mut T)) -> String {
        let mut node = node.clone();
        visit(&mut self, &mut node);
        text(&node)
    }

    pub fn ty(self, ty: &Type) -> String {
        self.print(ty, Self::visit_type_mut)
    }

    pub fn bound(self, bound: &syn::TypeParamBound) -> String {
        self.print(bound, Self::visit_type_param_bound_mut)
    }

    /// Without its module, as `derive` names it.
    pub fn trait_name(mut self, path: &Path) -> String {
        let mut path = path.clone();
        self.visit_path_mut(&mut path);
        text(&path.segments.last())
    }

    /// The parameters that users must supply, with their bounds.
    pub fn generics(mut self, generics: &Generics) -> String {
        let mut generics = generics.clone();
        let is_optional =
            |param: &GenericParam| matches!(param, GenericParam::Lifetime(_) | GenericParam::Type(syn::TypeParam { default: Some(_), .. }));
        generics.params = generics.params.into_iter().filter(|param| !is_optional(param)).collect();
        self.visit_generics_mut(&mut generics);
        let clause = &generics.where_clause;
        text(&quote!(#generics #clause)).trim_end_matches(',').into()
    }

    /// The signature, and that the function is `const` if it is.
    pub fn function(self, name: &str, signature: &Signature) -> Vec<String> {
        let input = |input: &FnArg| match input {
            FnArg::Receiver(receiver) => match &receiver.kind {
                syn::ReceiverKind::Typed(_, ty) => format!("self: {}", self.ty(ty)),
                syn::ReceiverKind::Reference(_, lifetime, mutable) => {
                    format!("self: {}", self.ty(&syn::parse_quote!(&#lifetime #mutable Self)))
                }
                _ => format!("self: {}", self.ty(&syn::parse_quote!(Self))),
            },
            FnArg::Typed(parameter) => self.ty(&parameter.ty),
        };
        let Signature { asyncness, safety, constness, generics, inputs, output, .. } = signature;
        let inputs = inputs.iter().map(input).collect::<Vec<_>>().join(", ");
        let output = if let ReturnType::Type(_, ty) = output { format!(" -> {}", self.ty(ty)) } else { String::new() };
        let full = format!("{} {name}{}({inputs}){output}", quote!(#asyncness #safety fn), self.generics(generics));
        [full].into_iter().chain(constness.map(|_| format!("const fn {name}").trim_end().into())).collect()
    }
}

impl VisitMut for Scope<'_> {
    /// Our own types get their bare names, so that they can move. Those of other crates get their full paths.
    fn visit_path_mut(&mut self, path: &mut Path) {
        visit_mut::visit_path_mut(self, path);
        let name = match self.workspace.resolve_type(self.module, path) {
            _ if path.is_ident("Self") => self.own_name.into(),
            Target::Item(item) => self.workspace.items[item].1.clone(),
            Target::External(name) => name,
            Target::Module(_) => return,
        };
        let Ok(mut resolved) = syn::parse_str::<Path>(&name) else { return };
        if let (Some(new), Some(old)) = (resolved.segments.last_mut(), path.segments.last()) {
            new.arguments = old.arguments.clone();
        }
        *path = resolved;
    }

    fn visit_path_arguments_mut(&mut self, arguments: &mut PathArguments) {
        if let PathArguments::AngleBracketed(list) = arguments {
            list.args = list.args.iter().filter(|argument| !matches!(argument, GenericArgument::Lifetime(_))).cloned().collect();
        }
        if arguments.is_empty() {
            *arguments = PathArguments::None;
        }
        visit_mut::visit_path_arguments_mut(self, arguments);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.take_if(|lifetime| lifetime.ident != "static");
        visit_mut::visit_type_reference_mut(self, reference);
    }
}
