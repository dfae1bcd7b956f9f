//! Reads an `impl` block into a description of its state machine.

use heck::ToUpperCamelCase;
use proc_macro2::{Span, TokenStream};
use quote::format_ident;
use syn::{
    Error, FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, LitInt, LitStr, Pat, PatType, ReceiverKind, Result,
    ReturnType, Type, Visibility, ext::IdentExt, parse::Parser, parse_quote, spanned::Spanned,
};

use crate::{
    attributes::{self, Attributes},
    check, types,
};

/// A state machine.
pub(crate) struct Machine {
    pub(crate) ty: Type,
    /// The type's name, with which the generated names begin.
    pub(crate) ident: Ident,
    pub(crate) name: String,
    /// The version that the attribute sets. The methods may raise it.
    pub(crate) version: u32,
    pub(crate) commands: Vec<Method>,
    pub(crate) queries: Vec<Method>,
    /// The timer methods with their fields. Each has its field's name, and is sorted by it, so that reordering has no
    /// effect.
    pub(crate) timers: Vec<(TokenStream, Method)>,
    /// The migrations with their versions.
    pub(crate) migrations: Vec<(u32, Method)>,
}

/// A method that Coracle calls.
pub(crate) struct Method {
    pub(crate) ident: Ident,
    /// The name in the log and in JSON.
    pub(crate) name: String,
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) returns: Type,
    pub(crate) since: Option<u32>,
    pub(crate) is_retired: bool,
    pub(crate) wait: Option<Ident>,
    pub(crate) docs: String,
}

pub(crate) enum Parameter {
    Context(Span),
    Argument(Box<Argument>),
}

/// A value that the caller supplies.
pub(crate) struct Argument {
    /// The parameter's name, without the underscores that mark it as unused.
    pub(crate) ident: Ident,
    /// The name in the log and in JSON.
    pub(crate) name: String,
    pub(crate) ty: Type,
    pub(crate) since: Option<u32>,
}

impl Machine {
    /// Reads a block, and removes the macro's attributes from it, also if there are errors.
    pub(crate) fn take_from(block: &mut ItemImpl, arguments: TokenStream) -> std::result::Result<Machine, Vec<Error>> {
        let mut errors = Vec::from_iter(check::block(block).err());
        let (name, version) = read_options(arguments).map_err(|error| errors.push(error)).unwrap_or_default();
        let ty = (*block.self_ty).clone();
        let ident = types::name(&ty).cloned().unwrap_or_else(|| format_ident!("Machine"));
        let mut machine = Machine {
            ty,
            ident,
            name,
            version,
            commands: Vec::new(),
            queries: Vec::new(),
            timers: Vec::new(),
            migrations: Vec::new(),
        };
        for item in &mut block.items {
            if let ImplItem::Fn(function) = item {
                errors.extend(machine.add(function).err());
            }
        }
        machine.timers.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        errors.extend(check::machine(&machine));
        if errors.is_empty() { Ok(machine) } else { Err(errors) }
    }

    fn add(&mut self, function: &mut ImplItemFn) -> Result<()> {
        let mut own = Attributes::take_from(&mut function.attrs);
        let typed =
            function.sig.inputs.iter_mut().filter_map(|it| if let FnArg::Typed(it) = it { Some(it) } else { None });
        let of_inputs: Vec<Attributes> = typed.map(|input| Attributes::take_from(&mut input.attrs)).collect();
        let timer = own.timer()?;
        let migration = own.version("migrate")?;
        let is_internal = timer.is_some() || migration.is_some();
        check::not_wake(function, is_internal)?;
        if !is_internal && (!matches!(function.vis, Visibility::Public(_)) || function.sig.receiver().is_none()) {
            let place = "a function that clients cannot call; make it a `pub fn` with `&mut self`";
            return [own].into_iter().chain(of_inputs).try_for_each(|attributes| attributes.finish(place));
        }
        check::signature(function)?;
        let is_command = is_mutable(function)?;
        let mut method = Method::read(function, of_inputs, &self.ty, is_internal)?;
        if is_internal {
            check::internal(function, &method, is_command, timer.is_some(), migration.is_some())?;
            match timer {
                Some(field) => {
                    method.name = own.name()?.unwrap_or_else(|| field.to_string().split_whitespace().collect());
                    self.timers.push((field, method));
                }
                None => self.migrations.extend(migration.map(|version| (version, method))),
            }
            return own.finish("a timer or a migration; remove it");
        }
        method.name = own.name()?.unwrap_or(method.name);
        if is_command {
            method.since = own.version("since")?;
            method.is_retired = own.is_retired()?;
            method.wait = own.wait()?;
            own.finish("this command, which already has one; remove it")?;
            self.commands.push(method);
        } else {
            own.finish("a query; remove it, or take `&mut self` to make this a command")?;
            check::query(&method)?;
            self.queries.push(method);
        }
        Ok(())
    }

    /// Returns a generated type's name, such as `QueueCommand`.
    pub(crate) fn generated(&self, suffix: &str) -> Ident {
        format_ident!("{}{suffix}", self.ident, span = Span::call_site())
    }

    /// Returns the query that a command's `#[wait]` names.
    pub(crate) fn counter(&self, command: &Method) -> Option<&Method> {
        self.queries.iter().find(|query| Some(&query.ident) == command.wait.as_ref())
    }
}

impl Method {
    fn read(function: &ImplItemFn, of_inputs: Vec<Attributes>, own: &Type, is_internal: bool) -> Result<Method> {
        let inputs =
            function.sig.inputs.iter().filter_map(|it| if let FnArg::Typed(it) = it { Some(it) } else { None });
        let parameters =
            inputs.zip(of_inputs).map(|(input, attributes)| Parameter::read(input, attributes, own, is_internal));
        let returns = match &function.sig.output {
            ReturnType::Default => parse_quote!(()),
            ReturnType::Type(_, ty) => check::result(ty).and_then(|()| types::resolve(ty, own))?,
        };
        Ok(Method {
            ident: function.sig.ident.clone(),
            name: function.sig.ident.unraw().to_string(),
            parameters: parameters.collect::<Result<Vec<Parameter>>>()?,
            returns,
            since: None,
            is_retired: false,
            wait: None,
            docs: attributes::docs(&function.attrs),
        })
    }

    pub(crate) fn arguments(&self) -> impl Iterator<Item = &Argument> {
        self.parameters.iter().filter_map(|it| if let Parameter::Argument(it) = it { Some(&**it) } else { None })
    }

    /// Returns the method's variant in the generated enums.
    pub(crate) fn variant(&self) -> Ident {
        let name = self.ident.unraw().to_string().to_upper_camel_case();
        let prefix = if syn::parse_str::<Ident>(&name).is_ok() { "" } else { "Method" };
        Ident::new(&format!("{prefix}{name}"), self.ident.span())
    }
}

impl Parameter {
    fn read(input: &PatType, mut attributes: Attributes, own: &Type, is_internal: bool) -> Result<Parameter> {
        if let Type::Reference(reference) = types::bare(&input.ty)
            && types::is_context(&reference.elem)
        {
            attributes.finish("the context; remove it")?;
            return Ok(Parameter::Context(reference.and_token.span));
        }
        check::argument(&input.ty)?;
        let ident = match &*input.pat {
            Pat::Ident(pattern) => without_underscores(&pattern.ident),
            // A timer's key is not stored under a name.
            pattern if is_internal => Ident::new("key", pattern.span()),
            pattern => {
                let message = "an argument is stored under its name, so give it one, and destructure it in the body";
                return Err(Error::new_spanned(pattern, message));
            }
        };
        let name = attributes.name()?.unwrap_or_else(|| ident.unraw().to_string());
        let since = attributes.version("since")?;
        attributes.finish("an argument; remove it")?;
        if since.is_some() && types::option_contents(&input.ty).is_none() {
            let ty = types::display(&input.ty);
            let message = format!("older commands lack an added argument, so write `Option<{ty}>`");
            return Err(Error::new_spanned(&input.ty, message));
        }
        Ok(Parameter::Argument(Box::new(Argument { ident, name, ty: types::resolve(&input.ty, own)?, since })))
    }
}

/// Returns whether a method takes `&mut self`, rather than `&self`.
fn is_mutable(function: &ImplItemFn) -> Result<bool> {
    match function.sig.receiver() {
        Some(receiver) => match &receiver.kind {
            ReceiverKind::Reference(_, _, mutability) => Ok(mutability.is_some()),
            _ => Err(Error::new_spanned(receiver, "write `&mut self` for a command, or `&self` for a query")),
        },
        None => Ok(false),
    }
}

fn without_underscores(ident: &Ident) -> Ident {
    // The rest may be a keyword, or no name at all.
    let raw = format!("r#{}", ident.unraw().to_string().trim_start_matches('_'));
    let mut trimmed = syn::parse_str::<Ident>(&raw).unwrap_or_else(|_| ident.clone());
    trimmed.set_span(ident.span());
    trimmed
}

/// Reads `name = "..."` and `version = N`.
fn read_options(arguments: TokenStream) -> Result<(String, u32)> {
    let mut name = None;
    let mut version = 1;
    let parser = syn::meta::parser(|option| {
        if option.path.is_ident("name") {
            name = Some(option.value()?.parse::<LitStr>()?.value());
        } else if option.path.is_ident("version") {
            version = version.max(option.value()?.parse::<LitInt>()?.base10_parse()?);
        } else {
            return Err(option.error("unknown option; expected `name = \"...\"` or `version = 2`"));
        }
        Ok(())
    });
    parser.parse2(arguments)?;
    let message = "name the state machine, as in `machine(name = \"jobs\")`; the name is stored with its data";
    let name = name.filter(|name| !name.is_empty()).ok_or_else(|| Error::new(Span::call_site(), message))?;
    Ok((name, version))
}
