//! Parses a script: the part of Lua without functions of its own, and without tables that have names.

use std::{iter::Peekable, vec};

use super::{
    lex::{Token, tokens},
    value::Value,
};

/// Maximum number of expressions and blocks in a script, and of those around another one. They limit the recursion.
const PARTS_MAX: usize = 250;
const DEPTH_MAX: usize = 50;
/// Keywords of Lua that are not supported.
const UNSUPPORTED: [&str; 6] = ["break", "function", "goto", "repeat", "until", "while"];
/// Precedence of the operators with one operand.
const UNARY: u8 = 13;

pub(super) type Block = Vec<Statement>;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Statement {
    Local(Vec<String>, Vec<Expression>),
    /// Values for variables that exist.
    Assign(Vec<String>, Vec<Expression>),
    /// Conditions with their blocks, and the block for the case that none holds.
    If(Vec<(Expression, Block)>, Block),
    /// Variable for a number, its first and last value and the step, and the block.
    For(String, Vec<Expression>, Block),
    /// Variables for the position and the item of an array, the array, and the block.
    ForEach(Vec<String>, Expression, Block),
    Return(Option<Expression>),
    Call(Expression),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expression {
    Constant(Value),
    Variable(String),
    Array(Vec<Expression>),
    Index(Box<Expression>, Box<Expression>),
    /// Function such as `redis.call`, with its arguments.
    Call(String, Vec<Expression>),
    Unary(&'static str, Box<Expression>),
    Binary(&'static str, Box<Expression>, Box<Expression>),
}

type Parsed<T> = Result<T, String>;

/// Parses a script.
///
/// # Errors
/// A description of the first part that is invalid or not supported.
pub(super) fn parse(code: &[u8]) -> Parsed<Block> {
    let mut parser = Parser { tokens: tokens(code)?.into_iter().peekable(), parts: 0, depth: 0 };
    let block = parser.block()?;
    match parser.tokens.next() {
        None => Ok(block),
        Some(token) => Err(unexpected(Some(&token))),
    }
}

struct Parser {
    tokens: Peekable<vec::IntoIter<Token>>,
    /// Number of expressions and blocks so far.
    parts: usize,
    /// Number of expressions and blocks that are not complete.
    depth: usize,
}

impl Parser {
    /// Takes the next token if it is this symbol.
    fn accept(&mut self, symbol: &str) -> bool {
        self.tokens.next_if(|token| matches!(token, Token::Symbol(found) if *found == symbol)).is_some()
    }

    fn expect(&mut self, symbol: &str) -> Parsed<()> {
        if self.accept(symbol) {
            return Ok(());
        }
        Err(format!("expected {symbol}: {}", unexpected(self.tokens.peek())))
    }

    fn name(&mut self) -> Parsed<String> {
        match self.tokens.next() {
            Some(Token::Name(name)) => Ok(name),
            other => Err(unexpected(other.as_ref())),
        }
    }

    /// Begins an expression or a block.
    fn enter(&mut self) -> Parsed<()> {
        self.parts += 1;
        self.depth += 1;
        let is_too_long = self.parts > PARTS_MAX || self.depth > DEPTH_MAX;
        if is_too_long { Err("the script is too long".to_owned()) } else { Ok(()) }
    }

    /// Returns whether the next token ends a block.
    fn is_at_end(&mut self) -> bool {
        matches!(self.tokens.peek(), None | Some(Token::Symbol("end" | "else" | "elseif")))
    }

    fn block(&mut self) -> Parsed<Block> {
        self.enter()?;
        let mut block = Vec::new();
        while !self.is_at_end() {
            let statement = if self.accept(";") {
                continue;
            } else if self.accept("local") {
                let names = self.names()?;
                let values = if self.accept("=") { self.expressions()? } else { Vec::new() };
                Statement::Local(names, values)
            } else if self.accept("if") {
                self.condition()?
            } else if self.accept("for") {
                self.loop_statement()?
            } else if self.accept("return") {
                let is_empty = self.is_at_end() || self.accept(";");
                Statement::Return(if is_empty { None } else { Some(self.expression(0)?) })
            } else {
                self.call_or_assignment()?
            };
            block.push(statement);
        }
        self.depth -= 1;
        Ok(block)
    }

    fn call_or_assignment(&mut self) -> Parsed<Statement> {
        let names = match self.expression(0)? {
            call @ Expression::Call(..) => return Ok(Statement::Call(call)),
            Expression::Variable(name) => {
                let mut names = vec![name];
                while self.accept(",") {
                    names.push(self.name()?);
                }
                names
            }
            _ => return Err("only variables can be assigned".to_owned()),
        };
        self.expect("=")?;
        Ok(Statement::Assign(names, self.expressions()?))
    }

    /// Parses the rest of an `if`.
    fn condition(&mut self) -> Parsed<Statement> {
        let (mut branches, mut otherwise) = (Vec::new(), Vec::new());
        loop {
            let condition = self.expression(0)?;
            self.expect("then")?;
            branches.push((condition, self.block()?));
            if self.accept("elseif") {
                continue;
            }
            if self.accept("else") {
                otherwise = self.block()?;
            }
            self.expect("end")?;
            return Ok(Statement::If(branches, otherwise));
        }
    }

    /// Parses the rest of a `for`.
    fn loop_statement(&mut self) -> Parsed<Statement> {
        let mut names = self.names()?;
        let is_numeric = self.accept("=");
        if !is_numeric {
            self.expect("in")?;
        }
        let mut source = self.expressions()?;
        self.expect("do")?;
        let block = self.block()?;
        self.expect("end")?;
        match (names.pop(), source.pop()) {
            (Some(name), Some(last)) if is_numeric && names.is_empty() => {
                source.push(last);
                Ok(Statement::For(name, source, block))
            }
            (Some(name), Some(Expression::Call(function, mut arguments)))
                if !is_numeric && source.is_empty() && function == "ipairs" && arguments.len() == 1 =>
            {
                names.push(name);
                Ok(Statement::ForEach(names, arguments.remove(0), block))
            }
            _ => Err("only numeric and ipairs loops are supported".to_owned()),
        }
    }

    fn names(&mut self) -> Parsed<Vec<String>> {
        let mut names = vec![self.name()?];
        while self.accept(",") {
            names.push(self.name()?);
        }
        Ok(names)
    }

    fn expressions(&mut self) -> Parsed<Vec<Expression>> {
        let mut expressions = vec![self.expression(0)?];
        while self.accept(",") {
            expressions.push(self.expression(0)?);
        }
        Ok(expressions)
    }

    /// Parses a list in brackets after the opening one.
    fn list(&mut self, end: &str) -> Parsed<Vec<Expression>> {
        if self.accept(end) {
            return Ok(Vec::new());
        }
        let expressions = self.expressions()?;
        self.expect(end)?;
        Ok(expressions)
    }

    /// Parses an expression whose operators have at least this precedence.
    fn expression(&mut self, lowest: u8) -> Parsed<Expression> {
        self.enter()?;
        let mut left = self.operand()?;
        while let Some(Token::Symbol(symbol)) = self.tokens.peek() {
            let symbol = *symbol;
            let (precedence, right) = match symbol {
                "or" => (1, 2),
                "and" => (3, 4),
                "==" | "~=" | "<" | "<=" | ">" | ">=" => (5, 6),
                // The operand on the right comes first.
                ".." => (8, 7),
                "+" | "-" => (9, 10),
                "*" | "/" | "%" => (11, 12),
                _ => break,
            };
            if precedence < lowest {
                break;
            }
            self.tokens.next();
            left = Expression::Binary(symbol, Box::new(left), Box::new(self.expression(right)?));
        }
        self.depth -= 1;
        Ok(left)
    }

    fn operand(&mut self) -> Parsed<Expression> {
        let mut operand = match self.tokens.next() {
            Some(Token::Symbol(symbol @ ("not" | "-" | "#"))) => {
                return Ok(Expression::Unary(symbol, Box::new(self.expression(UNARY)?)));
            }
            Some(Token::Number(number)) => Expression::Constant(Value::Number(number)),
            Some(Token::Text(text)) => Expression::Constant(Value::Text(text)),
            Some(Token::Symbol("nil")) => Expression::Constant(Value::Nil),
            Some(Token::Symbol("true")) => Expression::Constant(Value::Bool(true)),
            Some(Token::Symbol("false")) => Expression::Constant(Value::Bool(false)),
            Some(Token::Symbol("{")) => Expression::Array(self.list("}")?),
            Some(Token::Symbol("(")) => {
                let inner = self.expression(0)?;
                self.expect(")")?;
                inner
            }
            Some(Token::Name(name)) => self.variable_or_call(name)?,
            other => return Err(unexpected(other.as_ref())),
        };
        while self.accept("[") {
            operand = Expression::Index(Box::new(operand), Box::new(self.expression(0)?));
            self.expect("]")?;
        }
        Ok(operand)
    }

    fn variable_or_call(&mut self, mut name: String) -> Parsed<Expression> {
        if UNSUPPORTED.contains(&&*name) {
            return Err(format!("{name} is not supported"));
        }
        while self.accept(".") {
            name = format!("{name}.{}", self.name()?);
        }
        if self.accept("(") {
            return Ok(Expression::Call(name, self.list(")")?));
        }
        if name.contains('.') { Err(format!("{name} is not supported")) } else { Ok(Expression::Variable(name)) }
    }
}

fn unexpected(token: Option<&Token>) -> String {
    match token {
        None => "unexpected end of script".to_owned(),
        Some(Token::Name(name)) => format!("unexpected or unsupported word {name}"),
        Some(Token::Number(number)) => format!("unexpected number {number}"),
        Some(Token::Text(_)) => "unexpected string".to_owned(),
        Some(Token::Symbol(symbol)) => format!("unexpected symbol {symbol}"),
    }
}
