#![doc = include_str!("../README.md")]

mod attributes;
mod check;
mod client;
mod machine;
mod model;
mod tables;
mod types;

use proc_macro2::{Span, TokenStream};
use quote::quote;
use syn::{DeriveInput, Error, Item};

/// Implements `TypedMachine` from an `impl` block, and generates a client. This is `coracle::machine`.
#[proc_macro_attribute]
pub fn machine(arguments: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(&quote!(::coracle::typed), arguments.into(), item.into()).into()
}

/// Like `coracle::machine`, for a crate that depends only on `coracle-client`. This is `coracle_client::machine`.
#[proc_macro_attribute]
pub fn client_machine(arguments: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(&quote!(::coracle_client::typed), arguments.into(), item.into()).into()
}

/// Keeps a state on the node's storage. Each field must be a `Table`, a `Single` or `Timers`.
///
/// A field is stored under its own name, unless it has `#[table(name = "...")]`.
#[proc_macro_derive(Tables, attributes(table))]
pub fn derive_tables(item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    derive(tables::state, &quote!(::coracle::typed), item)
}

/// Keeps a state on the node's storage, for a crate that depends only on `coracle-client`.
#[proc_macro_derive(ClientTables, attributes(table))]
pub fn derive_client_tables(item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    derive(tables::state, &quote!(::coracle_client::typed), item)
}

/// Lets a newtype be a table's key. It is stored and ordered like the key that it wraps.
#[proc_macro_derive(TableKey)]
pub fn derive_table_key(item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    derive(tables::key, &quote!(::coracle::typed), item)
}

/// Lets a newtype be a table's key, for a crate that depends only on `coracle-client`.
#[proc_macro_derive(ClientTableKey)]
pub fn derive_client_table_key(item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    derive(tables::key, &quote!(::coracle_client::typed), item)
}

fn derive(
    generate: fn(&TokenStream, &DeriveInput) -> syn::Result<TokenStream>,
    typed: &TokenStream,
    item: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    syn::parse(item).and_then(|input| generate(typed, &input)).unwrap_or_else(Error::into_compile_error).into()
}

/// Expands the attribute. `typed` is the path of the module with the traits.
///
/// The item is emitted even after an error, so that the compiler and editors still see its methods.
fn expand(typed: &TokenStream, arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut block = match syn::parse2(item.clone()) {
        Ok(Item::Impl(block)) => block,
        other => {
            let misplaced = || Error::new(Span::call_site(), "put this attribute on the type's `impl` block");
            return [other.err().unwrap_or_else(misplaced).into_compile_error(), item].into_iter().collect();
        }
    };
    let generated = match model::Machine::take_from(&mut block, arguments) {
        Ok(model) => [machine::generate(typed, &model), client::generate(typed, &model)].into_iter().collect(),
        Err(errors) => errors.into_iter().map(Error::into_compile_error).collect::<TokenStream>(),
    };
    quote! {
        #[allow(unreachable_pub, reason = "`pub` marks the methods that clients can call")]
        #block
        #generated
    }
}
