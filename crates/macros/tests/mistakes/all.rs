#![allow(unused, reason = "nothing is generated")]

use coracle_macros::{TableKey, Tables, machine};

pub struct ApplyContext;

pub struct Signatures(String);

#[machine(name = "signatures")]
impl Signatures {
    pub async fn fetch(&mut self) {}

    pub fn generic<T>(&mut self, value: T) {}

    pub fn opaque(&mut self, value: impl Into<String>) {}

    pub fn borrowed(&mut self, value: &str) {}

    pub fn lent(&self) -> Option<&String> {
        Some(&self.0)
    }

    pub fn consuming(self) {}

    pub fn destructured(&mut self, (x, y): (u8, u8)) {}

    pub fn owned_context(&mut self, context: ApplyContext) {}

    pub fn query_with_context(&self, context: &mut ApplyContext) {}
}

pub struct Versions;

#[machine(name = "versions")]
impl Versions {
    pub fn required(&mut self, #[since(2)] priority: u8) {}

    #[since(1)]
    pub fn first(&mut self) {}

    #[since(2)]
    pub fn query(&self) {}

    #[since(2)]
    fn private(&mut self) {}

    pub fn add(&mut self) {}

    #[name = "add"]
    pub fn push(&mut self) {}
}

pub struct Waiting;

#[machine(name = "waiting")]
impl Waiting {
    #[wait(availabel)]
    pub fn misspelled(&mut self) -> Option<u8> {
        None
    }

    #[wait(available)]
    pub fn plain(&mut self, topic: String) {}

    #[wait(available)]
    pub fn without_topic(&mut self) -> Option<u8> {
        None
    }

    pub fn available(&self, topic: String) -> usize {
        0
    }

    #[timer(leases)]
    pub fn public(&mut self, key: u8) {}

    #[timer(leases)]
    fn without_key(&mut self) {}

    fn wake(&mut self, context: &mut ApplyContext) {}
}

#[machine(name = "misplaced")]
pub struct Unnamed;

#[machine]
impl Unnamed {}

#[derive(Tables)]
pub struct Nameless(u8);

#[derive(Tables)]
pub struct Twice {
    rows: u8,
    #[table(name = "rows")]
    others: u8,
}

#[derive(Tables)]
pub struct Misspelled {
    #[table(rename = "old")]
    rows: u8,
}

#[derive(TableKey)]
pub struct TwoParts(String, u8);

// The methods exist despite the errors.
fn main() {
    Versions.add();
}
