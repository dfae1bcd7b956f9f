//! Generates the four enums, and the `TypedMachine` implementation.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{quote, quote_spanned};

use crate::{
    model::{Argument, Machine, Method, Parameter},
    types,
};

/// Returns a name for a local variable, which cannot collide with an argument's.
pub(crate) fn local(name: &str) -> Ident {
    Ident::new(name, Span::mixed_site())
}

/// Returns the attribute that keeps lints about generated items from the user, who cannot fix them.
pub(crate) fn no_lints() -> TokenStream {
    quote! {
        #[allow(
            dead_code, missing_docs, missing_debug_implementations, private_bounds, private_interfaces,
            unreachable_code, unreachable_patterns, unreachable_pub, unused_variables, clippy::all, clippy::pedantic,
            reason = "generated code"
        )]
    }
}

/// Returns a method's variant with its fields, as a pattern or an expression.
pub(crate) fn request(kind: &Ident, method: &Method) -> TokenStream {
    let variant = method.variant();
    let fields = method.arguments().map(|argument| &argument.ident);
    quote!(#kind::#variant { #(#fields),* })
}

pub(crate) fn generate(typed: &TokenStream, machine: &Machine) -> TokenStream {
    let Machine { ty, name, commands, queries, .. } = machine;
    let [command, reply, query, answer] = ["Command", "Reply", "Query", "Answer"].map(|it| machine.generated(it));
    let enums = [enums(machine, &command, &reply, commands), enums(machine, &query, &answer, queries)];
    let arms = |kind: &Ident, result: &Ident, method: &Method| {
        let pattern = request(kind, method);
        let variant = method.variant();
        let call = call(method, |argument| argument.ident.clone());
        quote!(#pattern => #result::#variant(#call),)
    };
    let applied = commands.iter().map(|method| arms(&command, &reply, method));
    let answered = queries.iter().map(|method| arms(&query, &answer, method));
    let descriptions = commands.iter().map(|method| describe(typed, machine, method, &quote!(command)));
    let descriptions =
        descriptions.chain(queries.iter().map(|method| describe(typed, machine, method, &quote!(query))));
    let [context, input] = ["context", "input"].map(local);
    let versions = versions(typed, machine, &command);
    let wake = wake(typed, machine);
    let no_lints = no_lints();
    quote! {
        #(#enums)*

        #no_lints
        impl #ty {
            /// The name that identifies this state machine in its data and to remote clients.
            pub const NAME: &'static str = #name;
        }

        #no_lints
        #[automatically_derived]
        impl #typed::TypedMachine for #ty {
            type Command = #command;
            type Reply = #reply;
            type Query = #query;
            type Answer = #answer;

            const NAME: &'static str = #name;
            const METHODS: &'static [#typed::Method] = &[#(#descriptions),*];

            fn apply(&mut self, #input: #command, #context: &mut #typed::ApplyContext) -> #reply {
                match #input { #(#applied)* }
            }

            fn query(&self, #input: #query) -> #answer {
                match #input { #(#answered)* }
            }

            #versions
            #wake
        }
    }
}

/// Generates the enum of `methods`' requests, and that of their results.
fn enums(machine: &Machine, requests: &Ident, results: &Ident, methods: &[Method]) -> TokenStream {
    let request = |method: &Method| {
        let variant = method.variant();
        let name = &method.name;
        let fields = method.arguments().map(|Argument { ident, name, ty, since }| {
            let omitted =
                since.map(|_| quote!(#[serde(default, skip_serializing_if = "::core::option::Option::is_none")]));
            quote!(#[serde(rename = #name)] #omitted #ident: #ty)
        });
        quote!(#[serde(rename = #name)] #variant { #(#fields),* })
    };
    let result = |method @ Method { name, returns, .. }: &Method| {
        let variant = method.variant();
        quote!(#[serde(rename = #name)] #variant(#returns))
    };
    let request_variants = methods.iter().map(request);
    let result_variants = methods.iter().map(result);
    let request_docs = format!("A call of one of `{}`'s methods, with its arguments.", machine.ident);
    let result_docs = format!("The result of a `{requests}`.");
    let no_lints = no_lints();
    quote! {
        #[doc = #request_docs]
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        #no_lints
        pub enum #requests { #(#request_variants),* }

        #[doc = #result_docs]
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        #no_lints
        pub enum #results { #(#result_variants),* }
    }
}

/// Calls a method on `self`. `variable` returns the variable that holds an argument.
fn call(method: &Method, variable: impl Fn(&Argument) -> Ident) -> TokenStream {
    let values = method.parameters.iter().map(|parameter| match parameter {
        Parameter::Context(_) => local("context"),
        Parameter::Argument(argument) => variable(argument),
    });
    let ident = &method.ident;
    quote!(Self::#ident(self, #(#values),*))
}

fn describe(typed: &TokenStream, machine: &Machine, method: &Method, constructor: &TokenStream) -> TokenStream {
    let Method { name, docs, .. } = method;
    let arguments = method.arguments().map(|Argument { name, ty, since, .. }| {
        let ty = types::display(ty);
        let since = since.iter();
        quote!(#typed::Argument::new(#name, #ty)#(.since(#since))*)
    });
    let returns = types::display(&method.returns);
    let since = method.since.iter();
    let retired = method.is_retired.then(|| quote!(.retired()));
    let counter = machine.counter(method).map(|query| &query.name).into_iter();
    quote! {
        #typed::Method::#constructor(#name, &[#(#arguments),*], #returns)
            .documented(#docs)#(.since(#since))*#retired #(.waiting_for(#counter))*
    }
}

/// Generates `VERSION`, `command_version`, `is_retired` and the migrations.
fn versions(typed: &TokenStream, machine: &Machine, kind: &Ident) -> TokenStream {
    let Machine { commands, migrations, .. } = machine;
    let input = local("input");
    let of_arguments = commands.iter().flat_map(Method::arguments).filter_map(|argument| argument.since);
    let of_commands = commands.iter().filter_map(|command| command.since);
    let highest = of_arguments
        .chain(of_commands)
        .chain(migrations.iter().map(|(version, _)| *version))
        .fold(machine.version, u32::max);
    let required = commands.iter().map(|command| {
        let variant = command.variant();
        let since = command.since.unwrap_or(1);
        let (added, versions): (Vec<&Ident>, Vec<u32>) =
            command.arguments().filter_map(|argument| Some((&argument.ident, argument.since?))).unzip();
        quote!(#kind::#variant { #(ref #added,)* .. } => #since #(.max(if #added.is_some() { #versions } else { 1 }))*,)
    });
    let retired = commands.iter().filter(|command| command.is_retired).map(Method::variant);
    let context = local("context");
    let [plain, with_context] = [true, false].map(|is_plain| {
        let migrations = migrations.iter().filter(move |(_, method)| method.parameters.is_empty() == is_plain);
        migrations.map(|(version, method)| {
            let call = call(method, |argument| argument.ident.clone());
            quote!(#version => #call,)
        })
    });
    quote! {
        const VERSION: u32 = #highest;

        fn command_version(#input: &#kind) -> u32 {
            match *#input { #(#required)* }
        }

        fn is_retired(#input: &#kind) -> bool {
            match *#input { #(#kind::#retired { .. } => true,)* _ => false }
        }

        fn migrate(&mut self, #input: u32) {
            match #input { #(#plain)* _ => {} }
        }

        fn migrated(&mut self, #input: u32, #context: &mut #typed::ApplyContext) {
            match #input { #(#with_context)* _ => {} }
        }
    }
}

fn wake(typed: &TokenStream, machine: &Machine) -> TokenStream {
    let context = local("context");
    let key = local("key");
    let own = quote!(self);
    let loops = machine.timers.iter().map(|(field, method)| {
        let call = call(method, |_| key.clone());
        let key_type = method.arguments().map(|key| &key.ty);
        let at = field.clone().into_iter().next().map_or_else(Span::call_site, |token| token.span());
        let place = match syn::parse2::<Ident>(field.clone()) {
            // For a method's name, `self.name` would make the compiler suggest a call.
            Ok(name) => quote_spanned!(at=> { let Self { #name: #key, .. } = &mut *#own; #key }),
            Err(_) => quote_spanned!(at=> &mut #own.#field),
        };
        let timers = quote_spanned!(at=> <_ as TimersByKey<#(#key_type)*>>::timers(#place));
        quote!(while let ::core::option::Option::Some(#key) = #typed::Timers::pop_due(#timers, #context) { #call; })
    });
    quote! {
        fn wake(&mut self, #context: &mut #typed::ApplyContext) {
            // This trait exists only for its error message.
            #[diagnostic::on_unimplemented(
                message = "this field is a `{Self}`, but its timer method takes a `{K}`",
                label = "make the field a `Timers<{K}>`, or change the method's key type"
            )]
            trait TimersByKey<K> {
                fn timers(&mut self) -> &mut #typed::Timers<K>;
            }
            impl<K> TimersByKey<K> for #typed::Timers<K> {
                fn timers(&mut self) -> &mut Self { self }
            }
            #(#loops)*
        }
    }
}
