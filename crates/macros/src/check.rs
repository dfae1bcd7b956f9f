//! Rejects what cannot be replicated. Each error points at the user's code, and says what to write instead.

use std::collections::BTreeSet;

use syn::{Error, ImplItemFn, ItemImpl, Result, Type, Visibility};

use crate::{
    model::{Machine, Method, Parameter},
    types,
};

/// The generated client's own methods.
const RESERVED: [&str; 2] = ["new", "connection"];

pub(crate) fn block(block: &ItemImpl) -> Result<()> {
    if let Some((path, _)) = &block.trait_ {
        return Err(Error::new_spanned(path, "put the attribute on the type's own `impl` block, without a trait"));
    }
    if !block.generics.params.is_empty() {
        return Err(Error::new_spanned(&block.generics, "a state machine cannot be generic; write concrete types"));
    }
    Ok(())
}

pub(crate) fn signature(function: &ImplItemFn) -> Result<()> {
    if let Some(token) = &function.sig.asyncness {
        let message = "remove `async`: every replica runs this method, so do I/O in the caller, and pass its result";
        return Err(Error::new_spanned(token, message));
    }
    if !function.sig.generics.params.is_empty() {
        let message = "a replicated method cannot be generic; write concrete, owned types";
        return Err(Error::new_spanned(&function.sig.generics, message));
    }
    let message = "all members need the same methods; remove `#[cfg]`, or move this one to another `impl` block";
    let conditional = function.attrs.iter().find(|attribute| attribute.path().is_ident("cfg"));
    conditional.map_or(Ok(()), |attribute| Err(Error::new_spanned(attribute, message)))
}

/// Rejects a `wake` that was kept from a hand-written state machine.
pub(crate) fn not_wake(function: &ImplItemFn, is_internal: bool) -> Result<()> {
    let message =
        "Coracle does not call `wake` here; use a `Timers` field and `#[timer(field)]`, or rename this method";
    let is_wake = function.sig.ident == "wake" && !is_internal;
    if is_wake { Err(Error::new_spanned(&function.sig.ident, message)) } else { Ok(()) }
}

pub(crate) fn argument(ty: &Type) -> Result<()> {
    let message = match () {
        () if types::is_context(ty) => "Coracle lends the context; write `&mut ApplyContext`",
        () if types::is_borrowed(ty) => {
            "arguments are stored in the log, so they must be owned; write `String` for `&str`, and `Vec<T>` for `&[T]`"
        }
        () if types::is_opaque(ty) => "arguments are stored in the log, so write a concrete type, such as `String`",
        () => return Ok(()),
    };
    Err(Error::new_spanned(ty, message))
}

pub(crate) fn result(ty: &Type) -> Result<()> {
    let message = match () {
        () if types::is_borrowed(ty) => {
            "the result is sent to the caller, so it must be owned; return a clone, and `String` for `&str`"
        }
        () if types::is_opaque(ty) => {
            "the result is sent to the caller, so write a concrete type, such as `Vec<T>` for an iterator"
        }
        () => return Ok(()),
    };
    Err(Error::new_spanned(ty, message))
}

pub(crate) fn query(query: &Method) -> Result<()> {
    query.parameters.iter().try_for_each(|parameter| match parameter {
        Parameter::Context(span) => {
            Err(Error::new(*span, "a query has no context; remove it, or take `&mut self` to make this a command"))
        }
        Parameter::Argument(argument) if argument.since.is_some() => {
            Err(Error::new_spanned(&argument.ident, "queries have no versions; remove `#[since]`"))
        }
        Parameter::Argument(_) => Ok(()),
    })
}

/// Checks a timer method or a migration.
pub(crate) fn internal(
    function: &ImplItemFn,
    method: &Method,
    is_mutable: bool,
    is_timer: bool,
    is_migration: bool,
) -> Result<()> {
    if matches!(function.vis, Visibility::Public(_)) {
        return Err(Error::new_spanned(&function.vis, "clients cannot call a timer or a migration; remove `pub`"));
    }
    let (has_shape, message) = match (is_timer, is_migration) {
        (true, true) => (false, "a method cannot be both a timer and a migration; write two"),
        (true, false) => (
            method.arguments().count() == 1,
            "a timer method takes `&mut self` and the due key, may take `&mut ApplyContext`, and returns nothing",
        ),
        _ => (
            method.arguments().count() == 0,
            "a migration takes `&mut self`, may take `&mut ApplyContext`, and returns nothing",
        ),
    };
    let is_valid = has_shape && is_mutable && types::display(&method.returns) == "()";
    if is_valid { Ok(()) } else { Err(Error::new_spanned(&function.sig, message)) }
}

/// Checks how the methods fit together.
pub(crate) fn machine(machine: &Machine) -> Vec<Error> {
    let mut errors = Vec::new();
    let mut names = BTreeSet::new();
    for method in machine.commands.iter().chain(&machine.queries) {
        let Method { ident, name, .. } = method;
        if RESERVED.iter().any(|reserved| ident == reserved) {
            let message = format!("the client has its own `{ident}`; rename this method");
            errors.push(Error::new_spanned(ident, message));
        }
        if !names.insert(name) {
            let message = format!("another method is stored as \"{name}\"; give this one its own `#[name = \"...\"]`");
            errors.push(Error::new_spanned(ident, message));
        }
        let mut arguments = BTreeSet::new();
        errors.extend(method.arguments().filter(|it| !arguments.insert(&it.name)).map(|it| {
            Error::new_spanned(&it.ident, format!("another argument is stored as \"{}\"; rename this one", it.name))
        }));
        errors.extend(wait(machine, method).err());
    }
    let mut fields = BTreeSet::new();
    errors.extend(machine.timers.iter().filter(|(field, _)| !fields.insert(field.to_string())).map(|(field, _)| {
        Error::new_spanned(field, "another method receives this field's timers; use one method, or two fields")
    }));
    let mut versions = BTreeSet::new();
    errors.extend(machine.migrations.iter().filter(|(version, _)| !versions.insert(version)).map(|(version, it)| {
        Error::new_spanned(&it.ident, format!("another method migrates to version {version}; merge the two"))
    }));
    errors
}

fn wait(machine: &Machine, command: &Method) -> Result<()> {
    let Some(name) = &command.wait else { return Ok(()) };
    if types::option_contents(&command.returns).is_none() {
        let message = "a command with `#[wait]` must return an `Option`, which is `None` if there is nothing to take";
        return Err(Error::new_spanned(&command.ident, message));
    }
    let Some(query) = machine.counter(command) else {
        let message =
            format!("there is no such query; add `pub fn {name}(&self) -> usize`, which counts what is ready");
        return Err(Error::new_spanned(name, message));
    };
    if !types::is_integer(&query.returns) {
        let message = format!("`{}` waits for this query, so return a count, such as `usize`", command.ident);
        return Err(Error::new_spanned(&query.ident, message));
    }
    let missing = query.arguments().find(|wanted| command.arguments().all(|given| given.name != wanted.name));
    missing.map_or(Ok(()), |wanted| {
        let message = format!("`{}` waits for this query, so give it an argument `{}` too", command.ident, wanted.name);
        Err(Error::new_spanned(&wanted.ident, message))
    })
}
