//! Questions about types. A macro sees only their spelling, so it cannot see through aliases.

use proc_macro2::{Group, Ident, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{GenericArgument, PathArguments, PathSegment, Type};

const INTEGERS: [&str; 10] = ["usize", "u64", "u32", "u16", "u8", "isize", "i64", "i32", "i16", "i8"];

/// Removes the invisible groups that `macro_rules!` puts around a type.
pub(crate) fn bare(ty: &Type) -> &Type {
    if let Type::Group(group) = ty { bare(&group.elem) } else { ty }
}

fn last_segment(ty: &Type) -> Option<&PathSegment> {
    if let Type::Path(path) = bare(ty) { path.path.segments.last() } else { None }
}

/// Returns a type's name, without its module.
pub(crate) fn name(ty: &Type) -> Option<&Ident> {
    last_segment(ty).map(|segment| &segment.ident)
}

pub(crate) fn is_context(ty: &Type) -> bool {
    name(ty).is_some_and(|name| name == "ApplyContext")
}

pub(crate) fn is_integer(ty: &Type) -> bool {
    name(ty).is_some_and(|name| INTEGERS.iter().any(|integer| name == integer))
}

/// Returns the `T` in `Option<T>`.
pub(crate) fn option_contents(ty: &Type) -> Option<&Type> {
    let segment = last_segment(ty).filter(|segment| segment.ident == "Option")?;
    let PathArguments::AngleBracketed(arguments) = &segment.arguments else { return None };
    if let GenericArgument::Type(contents) = arguments.args.first()? { Some(contents) } else { None }
}

/// Returns whether a type contains a reference.
pub(crate) fn is_borrowed(ty: &Type) -> bool {
    contains(ty.to_token_stream(), &|token| matches!(token, TokenTree::Punct(punct) if punct.as_char() == '&'))
}

/// Returns whether a type contains an `impl Trait`.
pub(crate) fn is_opaque(ty: &Type) -> bool {
    contains(ty.to_token_stream(), &|token| matches!(token, TokenTree::Ident(ident) if ident == "impl"))
}

fn contains(tokens: TokenStream, is_found: &dyn Fn(&TokenTree) -> bool) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Group(group) => contains(group.stream(), is_found),
        token => is_found(&token),
    })
}

/// Replaces `Self`, which means another type in the generated items.
pub(crate) fn resolve(ty: &Type, own: &Type) -> syn::Result<Type> {
    fn replace(tokens: TokenStream, own: &Type) -> TokenStream {
        let each = |token| match token {
            TokenTree::Ident(ident) if ident == "Self" => own.to_token_stream(),
            TokenTree::Group(group) => {
                let mut replaced = Group::new(group.delimiter(), replace(group.stream(), own));
                replaced.set_span(group.span());
                replaced.into_token_stream()
            }
            token => token.into(),
        };
        tokens.into_iter().map(each).collect()
    }
    syn::parse2(replace(ty.to_token_stream(), own))
}

/// Formats a type as people write it.
pub(crate) fn display(ty: &Type) -> String {
    let dense: String = ty.to_token_stream().to_string().split_whitespace().collect();
    dense.replace(',', ", ").replace(';', "; ")
}
