//! The attributes on methods and their arguments.

use proc_macro2::TokenStream;
use syn::{Attribute, Error, Expr, ExprLit, Ident, Lit, LitInt, Meta, Result};

const NAMES: [&str; 6] = ["name", "since", "retired", "wait", "timer", "migrate"];

/// The macro's attributes on one method or argument. Each getter removes what it returns.
pub(crate) struct Attributes(Vec<Attribute>);

impl Attributes {
    /// Removes the macro's attributes from a list, because the compiler does not know them.
    pub(crate) fn take_from(attributes: &mut Vec<Attribute>) -> Attributes {
        Attributes(attributes.extract_if(.., |it| NAMES.iter().any(|name| it.path().is_ident(name))).collect())
    }

    fn take(&mut self, name: &str) -> Option<Attribute> {
        let at = self.0.iter().position(|attribute| attribute.path().is_ident(name))?;
        Some(self.0.remove(at))
    }

    /// Returns the text in `#[name = "..."]`.
    pub(crate) fn name(&mut self) -> Result<Option<String>> {
        let Some(attribute) = self.take("name") else { return Ok(None) };
        let name = text(&attribute).filter(|name| !name.is_empty());
        name.map(Some).ok_or_else(|| Error::new_spanned(attribute, "write the stored name as `#[name = \"old\"]`"))
    }

    /// Returns the number in `#[since(..)]` or `#[migrate(..)]`.
    pub(crate) fn version(&mut self, name: &str) -> Result<Option<u32>> {
        let Some(attribute) = self.take(name) else { return Ok(None) };
        let version = attribute.parse_args::<LitInt>().and_then(|version| version.base10_parse::<u32>());
        let invalid = || {
            let message =
                format!("expected a version of 2 or more, as in `#[{name}(2)]`; version 1 needs no attribute");
            Error::new_spanned(&attribute, message)
        };
        version.ok().filter(|version| *version >= 2).map(Some).ok_or_else(invalid)
    }

    pub(crate) fn is_retired(&mut self) -> Result<bool> {
        match self.take("retired") {
            Some(attribute) if !matches!(attribute.meta, Meta::Path(_)) => {
                Err(Error::new_spanned(attribute, "write `#[retired]` without arguments"))
            }
            attribute => Ok(attribute.is_some()),
        }
    }

    /// Returns the query in `#[wait(..)]`.
    pub(crate) fn wait(&mut self) -> Result<Option<Ident>> {
        let Some(attribute) = self.take("wait") else { return Ok(None) };
        let message = "name the query that counts the calls that could succeed, as in `#[wait(available)]`";
        attribute.parse_args().map(Some).map_err(|_| Error::new_spanned(attribute, message))
    }

    /// Returns the field in `#[timer(..)]`, which may be nested.
    pub(crate) fn timer(&mut self) -> Result<Option<TokenStream>> {
        let Some(attribute) = self.take("timer") else { return Ok(None) };
        let field = attribute.parse_args::<TokenStream>().ok().filter(|field| !field.is_empty());
        let message = "name the field that holds the `Timers`, as in `#[timer(leases)]`";
        field.map(Some).ok_or_else(|| Error::new_spanned(attribute, message))
    }

    /// Fails if an attribute is left. `place` describes where it is, and how to fix that.
    pub(crate) fn finish(self, place: &str) -> Result<()> {
        let unused = |attribute| Error::new_spanned(attribute, format!("this attribute has no effect on {place}"));
        self.0.into_iter().next().map(unused).map_or(Ok(()), Err)
    }
}

/// Returns an item's documentation.
pub(crate) fn docs(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter(|attribute| attribute.path().is_ident("doc")).filter_map(text);
    lines.map(|line| line.strip_prefix(' ').unwrap_or(&line).to_owned()).collect::<Vec<String>>().join("\n")
}

fn text(attribute: &Attribute) -> Option<String> {
    match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) => Some(text.value()),
        _ => None,
    }
}
