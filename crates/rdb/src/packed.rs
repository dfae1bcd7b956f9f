//! Strings that hold many elements: listpacks, their predecessor the ziplist, and integer sets.

use bytes::{Buf, Bytes};

use crate::{Error, input::Result};

const END: u8 = 0xff;

#[derive(Clone, Copy)]
pub(crate) enum Format {
    Listpack,
    Ziplist,
    Intset,
}

enum Element {
    Integer(i64),
    String(Bytes),
}

/// A cursor over packed elements.
pub(crate) struct Packed {
    format: Format,
    rest: Bytes,
    /// Bytes per element in an integer set.
    width: usize,
}

impl Packed {
    pub(crate) fn open(format: Format, mut bytes: Bytes) -> Result<Packed> {
        let size = bytes.len();
        let invalid = || Error::Invalid("packed header");
        let first = bytes.try_get_u32_le().map_err(|_| invalid())? as usize;
        let rest = match format {
            Format::Intset => {
                let count = bytes.try_get_u32_le().map_err(|_| invalid())? as usize;
                (matches!(first, 2 | 4 | 8) && count.checked_mul(first) == Some(bytes.len())).then_some(bytes)
            }
            Format::Listpack | Format::Ziplist => {
                // The remaining header holds the element count and, in a ziplist, the last element's offset.
                let start = if matches!(format, Format::Listpack) { 2 } else { 6 };
                let is_whole = first == size && bytes.len() > start && bytes.ends_with(&[END]);
                is_whole.then(|| bytes.slice(start..bytes.len() - 1))
            }
        };
        Ok(Packed { format, rest: rest.ok_or_else(invalid)?, width: first })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn string(&mut self) -> Result<Bytes> {
        Ok(match self.next()? {
            Element::Integer(number) => number.to_string().into(),
            Element::String(bytes) => bytes,
        })
    }

    pub(crate) fn integer(&mut self) -> Result<i64> {
        match self.next()? {
            Element::Integer(number) => Some(number),
            Element::String(bytes) => str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok()),
        }
        .ok_or(Error::Invalid("packed integer"))
    }

    fn next(&mut self) -> Result<Element> {
        match self.format {
            Format::Listpack => self.next_in_listpack(),
            Format::Ziplist => self.next_in_ziplist(),
            Format::Intset => self.signed(self.width),
        }
        .ok_or(Error::Invalid("packed element"))
    }

    fn next_in_listpack(&mut self) -> Option<Element> {
        let before = self.rest.len();
        let tag = self.byte()?;
        let element = match tag {
            ..0x80 => Element::Integer(tag.into()),
            0x80..0xc0 => self.bytes(usize::from(tag & 0x3f))?,
            // Shifting extends the sign of the 13-bit number.
            0xc0..0xe0 => Element::Integer((i16::from_be_bytes([tag, self.byte()?]) << 3 >> 3).into()),
            0xe0..0xf0 => {
                let len = u16::from_be_bytes([tag & 0x0f, self.byte()?]);
                self.bytes(len.into())?
            }
            0xf0 => {
                let len = self.rest.try_get_u32_le().ok()?;
                self.bytes(len as usize)?
            }
            0xf1..=0xf3 => self.signed(usize::from(tag - 0xef))?,
            0xf4 => self.signed(8)?,
            _ => return None,
        };
        let size = before - self.rest.len();
        let is_padded = is_padded(size) && self.rest.first() == Some(&0);
        self.bytes(trailer_len(size) + usize::from(is_padded))?;
        Some(element)
    }

    fn next_in_ziplist(&mut self) -> Option<Element> {
        // An element starts with its predecessor's size.
        if self.byte()? >= 0xfe {
            self.bytes(4)?;
        }
        let len = match self.byte()? {
            tag @ ..0x40 => tag.into(),
            tag @ 0x40..0x80 => u16::from_be_bytes([tag & 0x3f, self.byte()?]).into(),
            0x80 => self.rest.try_get_u32().ok()? as usize,
            0xfe => return self.signed(1),
            0xc0 => return self.signed(2),
            0xf0 => return self.signed(3),
            0xd0 => return self.signed(4),
            0xe0 => return self.signed(8),
            tag @ 0xf1..=0xfd => return Some(Element::Integer((tag - 0xf1).into())),
            _ => return None,
        };
        self.bytes(len)
    }

    fn byte(&mut self) -> Option<u8> {
        self.rest.try_get_u8().ok()
    }

    fn bytes(&mut self, len: usize) -> Option<Element> {
        (len <= self.rest.len()).then(|| Element::String(self.rest.split_to(len)))
    }

    fn signed(&mut self, len: usize) -> Option<Element> {
        (len <= self.rest.len()).then(|| Element::Integer(self.rest.get_int_le(len)))
    }
}

/// Returns the size of the trailer that repeats a listpack element's size, in seven bits per byte.
fn trailer_len(size: usize) -> usize {
    1 + size.ilog2() as usize / 7
}

/// Returns whether Redis starts the trailer with an extra zero. Valkey 9.1 does not.
fn is_padded(size: usize) -> bool {
    matches!(size, 0x3fff | 0x1f_ffff | 0xfff_ffff)
}

/// A listpack under construction.
#[derive(Default)]
pub(crate) struct Listpack {
    body: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(crate) fn integer(&mut self, number: i64) {
        match (u8::try_from(number), i16::try_from(number)) {
            (Ok(small @ ..0x80), _) => self.push(&[small], &[]),
            (_, Ok(short)) => self.push(&[0xf1], &short.to_le_bytes()),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(crate) fn string(&mut self, bytes: &[u8]) {
        match bytes.len() {
            len @ ..0x40 => self.push(&[0x80 | len as u8], bytes),
            len @ ..0x1000 => self.push(&(0xe000 | len as u16).to_be_bytes(), bytes),
            len => self.push(&[&[0xf0][..], &(len as u32).to_le_bytes()].concat(), bytes),
        }
    }

    fn push(&mut self, head: &[u8], content: &[u8]) {
        self.body.extend_from_slice(head);
        self.body.extend_from_slice(content);
        let size = head.len() + content.len();
        // The trailer is read backwards, so every byte but the first has the continuation bit.
        let last = trailer_len(size) + usize::from(is_padded(size)) - 1;
        self.body.extend((0..=last).map(|at| (size >> (7 * (last - at))) as u8 & 0x7f | u8::from(at > 0) << 7));
        self.count += 1;
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let size = self.body.len() as u32 + 7;
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..], &count.to_le_bytes(), &self.body, &[END]].concat()
    }
}
