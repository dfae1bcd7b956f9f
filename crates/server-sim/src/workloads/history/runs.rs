//! A short notation for long values, which keeps the model and the trace small: `{X1200}` stands for 1,200 times `X`.

/// Shorter runs are written out.
const RUN_LEN_MIN: usize = 16;

pub(super) fn expand(text: &str) -> String {
    let mut parts = text.split('{');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for (run, rest) in parts.filter_map(|part| part.split_once('}')) {
        expanded += &run[..1].repeat(run[1..].parse().expect("a length"));
        expanded += rest;
    }
    expanded
}

pub(super) fn compress(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for run in bytes.as_ref().chunk_by(u8::eq) {
        match run.len() {
            ..RUN_LEN_MIN => text.extend(run.iter().copied().map(char::from)),
            len => text += &format!("{{{}{len}}}", char::from(run[0])),
        }
    }
    text
}
