//! Generates the client.

use proc_macro2::TokenStream;
use quote::quote;

use crate::{
    machine::{local, no_lints, request},
    model::{Argument, Machine, Method},
    types,
};

pub(crate) fn generate(typed: &TokenStream, machine: &Machine) -> TokenStream {
    let ty = &machine.ty;
    let client = machine.generated("Client");
    let commands = machine.commands.iter().filter(|it| !it.is_retired).map(|it| command(typed, machine, it));
    let queries = machine.queries.iter().map(|it| query(typed, machine, it));
    let docs =
        format!("Calls `{}`'s methods through a member's, a worker's or a test cluster's handle.", machine.ident);
    let no_lints = no_lints();
    quote! {
        #[doc = #docs]
        #[derive(::core::clone::Clone, ::core::fmt::Debug)]
        #no_lints
        pub struct #client<Conn> {
            connection: Conn,
        }

        #no_lints
        impl<Conn: #typed::Connection<Machine = #ty>> #client<Conn> {
            /// Creates a client that has the handle's timeout and consistency.
            pub fn new(connection: Conn) -> Self {
                Self { connection }
            }

            /// Returns the handle.
            pub fn connection(&self) -> &Conn {
                &self.connection
            }

            #(#commands)*
            #(#queries)*
        }
    }
}

fn command(typed: &TokenStream, machine: &Machine, method: &Method) -> TokenStream {
    let head = head(method);
    let returns = &method.returns;
    let command = request(&machine.generated("Command"), method);
    let select = select(machine, "Reply", method, &quote!(#typed::TypedError::Reply));
    let (Some(counter), Some(found)) = (machine.counter(method), types::option_contents(returns)) else {
        let reply = local("reply");
        return quote! {
            #head -> impl ::core::future::Future<Output = ::core::result::Result<#returns, #typed::TypedError>>
                + ::core::marker::Send + '_
            {
                let #reply = #typed::Connection::propose(&self.connection, #command);
                async move { (#select)(#reply.await?) }
            }
        };
    };
    let query = machine.generated("Query");
    let variant = counter.variant();
    let fields = counter.arguments().filter_map(|Argument { ident, name, .. }| {
        let given = &method.arguments().find(|given| given.name == *name)?.ident;
        Some(quote!(#ident: #given))
    });
    let input = local("input");
    quote! {
        #head -> #typed::CommandCall<'_, Conn, #found> {
            #typed::CommandCall::new(&self.connection, #command, #select, |#input| match #input {
                #command => #query::#variant { #(#fields),* },
                _ => ::core::unreachable!("the call holds this command"),
            })
        }
    }
}

fn query(typed: &TokenStream, machine: &Machine, method: &Method) -> TokenStream {
    let head = head(method);
    let returns = &method.returns;
    let query = request(&machine.generated("Query"), method);
    let select = select(machine, "Answer", method, &quote!(#typed::TypedError::Codec));
    quote! {
        #head -> #typed::QueryCall<'_, Conn, #returns> {
            #typed::QueryCall::new(&self.connection, #query, #select)
        }
    }
}

/// Returns a client method's documentation and signature, up to its return type.
fn head(method: &Method) -> TokenStream {
    let ident = &method.ident;
    // Later paragraphs may hold examples, which would run a second time.
    let summary = method.docs.split("\n\n").next().unwrap_or_default();
    let parameters = method.arguments().map(|Argument { ident, ty, .. }| quote!(#ident: #ty));
    quote!(#[doc = #summary] pub fn #ident(&self, #(#parameters),*))
}

/// Returns the closure that extracts a method's result from a reply or an answer.
fn select(machine: &Machine, suffix: &str, method: &Method, error: &TokenStream) -> TokenStream {
    let results = machine.generated(suffix);
    let variant = method.variant();
    let value = local("value");
    let mismatch = format!("the result belongs to another method than `{}`", method.name);
    quote! {
        |#value| match #value {
            #results::#variant(#value) => ::core::result::Result::Ok(#value),
            _ => ::core::result::Result::Err(#error(::core::convert::From::from(#mismatch))),
        }
    }
}
