//! The derives for a state with tables, and for their keys.

use std::collections::BTreeSet;

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::{
    Data, DataStruct, DeriveInput, Error, Field, Fields, Ident, LitStr, Result, ext::IdentExt, spanned::Spanned,
};

use crate::machine::local;

/// Implements `State`.
pub(crate) fn state(typed: &TokenStream, input: &DeriveInput) -> Result<TokenStream> {
    let Data::Struct(DataStruct { fields: Fields::Named(fields), .. }) = &input.data else {
        let message = "`Tables` needs a struct with named fields, because each table is stored under its name";
        return Err(Error::new_spanned(&input.ident, message));
    };
    let [state, list] = ["state", "list"].map(local);
    let mut names = BTreeSet::new();
    let mut added = Vec::new();
    for field @ Field { ident, ty, .. } in &fields.named {
        let name = stored_name(field)?;
        if !names.insert(name.clone()) {
            let message = format!("another table is stored as \"{name}\"; give this one its own name");
            return Err(Error::new_spanned(ident, message));
        }
        // A field of the wrong type is reported at that type.
        added.push(quote_spanned!(ty.span()=> #list.add(#name, &mut #state.#ident);));
    }
    let ident = &input.ident;
    let (generics, arguments, bounds) = input.generics.split_for_impl();
    Ok(quote! {
        #[cfg(panic = "abort")]
        ::core::compile_error!("tables end a command by unwinding; remove `panic = \"abort\"` from the profile");

        #[automatically_derived]
        impl #generics #typed::State for #ident #arguments #bounds {
            fn layout() -> #typed::StateLayout<Self> {
                #typed::StateLayout::tables(|#state: &mut Self, #list| { #(#added)* })
            }
        }
    })
}

fn stored_name(field: &Field) -> Result<String> {
    let mut name = field.ident.as_ref().map(Ident::unraw).map(|ident| ident.to_string()).unwrap_or_default();
    for attribute in field.attrs.iter().filter(|attribute| attribute.path().is_ident("table")) {
        attribute.parse_nested_meta(|option| {
            if !option.path.is_ident("name") {
                return Err(option.error("write `#[table(name = \"old_name\")]`"));
            }
            name = option.value()?.parse::<LitStr>()?.value();
            Ok(())
        })?;
    }
    Ok(name)
}

/// Implements `TableKey`, and the codec traits that it requires.
pub(crate) fn key(typed: &TokenStream, input: &DeriveInput) -> Result<TokenStream> {
    let ident = &input.ident;
    let inner = match &input.data {
        Data::Struct(DataStruct { fields: Fields::Unnamed(fields), .. })
            if fields.unnamed.len() == 1 && input.generics.params.is_empty() =>
        {
            &fields.unnamed[0].ty
        }
        _ => {
            let message =
                "`TableKey` needs a newtype, such as `struct Account(String)`; for several parts, use a tuple";
            return Err(Error::new_spanned(ident, message));
        }
    };
    let tables = quote!(#typed::tables);
    let result = |ty: TokenStream| quote!(::core::result::Result<#ty, #tables::KeyError>);
    let decoded = result(quote!(Self));
    let encoded = result(quote!(()));
    let out = quote!(&mut ::std::vec::Vec<u8>);
    let encode = quote! {
        fn encode(&self, out: #out) -> #encoded {
            <#inner as #tables::Encode<#inner>>::encode(&self.0, out)
        }
    };
    Ok(quote! {
        #[automatically_derived]
        impl #tables::Codec for #ident {
            type Item = Self;

            fn decode(bytes: #tables::Bytes) -> #decoded {
                <#inner as #tables::Codec>::decode(bytes).map(Self)
            }
        }

        #[automatically_derived]
        impl #tables::Encode<#ident> for #ident { #encode }

        #[automatically_derived]
        impl #tables::Encode<#ident> for &#ident { #encode }

        #[automatically_derived]
        impl #tables::KeyCodec for #ident {
            fn end_element(out: #out, start: usize) {
                <#inner as #tables::KeyCodec>::end_element(out, start);
            }

            fn decode_element(bytes: &mut #tables::Bytes) -> #decoded {
                <#inner as #tables::KeyCodec>::decode_element(bytes).map(Self)
            }
        }

        #[automatically_derived]
        impl #tables::TableKey for #ident {
            fn layout() -> ::std::string::String {
                <#inner as #tables::TableKey>::layout()
            }
        }
    })
}
