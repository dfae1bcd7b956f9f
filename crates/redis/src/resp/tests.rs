use bytes::BytesMut;
use proptest::prelude::*;

use super::*;

const LIMITS: RequestLimits = RequestLimits { words_max: 8, bytes_max: 200 };

/// Decodes bytes that arrive in pieces.
fn decode(pieces: &[&[u8]]) -> Result<Vec<Vec<Vec<u8>>>, String> {
    let mut decoder = Decoder::new(LIMITS);
    let mut input = BytesMut::new();
    let mut requests = Vec::new();
    for piece in pieces {
        input.extend_from_slice(piece);
        while let Some(request) = decoder.decode(&mut input).map_err(|error| error.to_string())? {
            requests.push(request.iter().map(|word| word.to_vec()).collect());
        }
    }
    Ok(requests)
}

fn words(words: &[&str]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

fn encode(request: &[Vec<u8>]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", request.len()).into_bytes();
    for word in request {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
    out
}

fn encoded(reply: &Reply, protocol: Protocol) -> String {
    let mut out = Vec::new();
    reply.encode(protocol, &mut out);
    String::from_utf8(out).unwrap()
}

#[test]
fn empty_requests_are_skipped() {
    let input: &[u8] = b"*0\r\n\r\n*-1\r\n*1\r\n$4\r\nPING\r\n";
    assert_eq!(decode(&[input]), Ok(vec![words(&["PING"])]));
}

#[test]
fn typed_lines_are_split_into_words() {
    let line: &[u8] = b"  SET a\t\"x y\\x41\\n\" 'it\\'s' \"\"\r\nPING\n";
    assert_eq!(decode(&[line]), Ok(vec![words(&["SET", "a", "x yA\n", "it's", ""]), words(&["PING"])]));
    for line in ["SET \"a\n", "SET 'a'b\n", "SET \"a\\\n"] {
        let error = decode(&[line.as_bytes()]).unwrap_err();
        assert_eq!(error, "Protocol error: unbalanced quotes in request", "{line}");
    }
}

#[test]
fn invalid_requests_are_rejected_with_the_reason() {
    let long_word = format!("*1\r\n$201\r\n{}", "x".repeat(300));
    for (input, reason) in [
        ("*9\r\n", "invalid multibulk length: 9 arguments, maximum 8"),
        ("*x\r\n", "invalid multibulk length"),
        ("*1\n", "invalid multibulk length"),
        ("*1111111111111111111111111", "invalid multibulk length"),
        ("*1\r\n:3\r\n", "expected '$', got ':'"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n$99999999999999999999\r\n", "invalid bulk length"),
        ("*1\r\n$9223372036854775807\r\n", "invalid bulk length: request exceeds 200 bytes"),
        (&long_word, "invalid bulk length: request exceeds 200 bytes"),
        ("*1\r\n$1\r\nabc", "expected CRLF after bulk string"),
    ] {
        let error = decode(&[input.as_bytes()]).unwrap_err();
        assert!(error.starts_with("Protocol error: ") && error.contains(reason), "{input}: {error}");
    }
    let endless = vec![b'x'; 64 << 10];
    assert!(decode(&[&endless]).unwrap_err().contains("too big inline request"));
}

#[test]
fn replies_have_the_bytes_of_both_versions() {
    let one = || Reply::Integer(1);
    for (reply, two, three) in [
        (Reply::OK, "+OK\r\n", "+OK\r\n"),
        (Reply::error("ERR a\r\nb"), "-ERR a  b\r\n", "-ERR a  b\r\n"),
        (Reply::Integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n"),
        (Reply::Integer(0), ":0\r\n", ":0\r\n"),
        (Reply::copy("a\r\n"), "$3\r\na\r\n\r\n", "$3\r\na\r\n\r\n"),
        (Reply::Text("ab".to_owned()), "$2\r\nab\r\n", "=6\r\ntxt:ab\r\n"),
        (Reply::Null, "$-1\r\n", "_\r\n"),
        (Reply::NullArray, "*-1\r\n", "_\r\n"),
        (Reply::Array(vec![one(), Reply::Null]), "*2\r\n:1\r\n$-1\r\n", "*2\r\n:1\r\n_\r\n"),
        (Reply::Map(vec![(one(), one())]), "*2\r\n:1\r\n:1\r\n", "%1\r\n:1\r\n:1\r\n"),
        (Reply::Pairs(vec![(one(), one())]), "*2\r\n:1\r\n:1\r\n", "*1\r\n*2\r\n:1\r\n:1\r\n"),
        (Reply::Double("1.5".to_owned()), "$3\r\n1.5\r\n", ",1.5\r\n"),
        (Reply::Set(vec![one()]), "*1\r\n:1\r\n", "~1\r\n:1\r\n"),
        (Reply::Push(vec![one()]), "*1\r\n:1\r\n", ">1\r\n:1\r\n"),
    ] {
        assert_eq!(encoded(&reply, Protocol::Two), two);
        assert_eq!(encoded(&reply, Protocol::Three), three);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Requests decode unchanged, however the network splits them.
    #[test]
    fn requests_in_pieces_are_decoded(
        requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 1..6), 0..5),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..6),
    ) {
        let bytes: Vec<u8> = requests.iter().flat_map(|request| encode(request)).collect();
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        let pieces: Vec<&[u8]> = cuts.windows(2).map(|cut| &bytes[cut[0]..cut[1]]).collect();
        prop_assert_eq!(decode(&pieces), Ok(requests));
    }

    #[test]
    fn any_bytes_are_decoded_or_rejected(bytes in prop::collection::vec(prop::sample::select(&b"*$-019\r\n\"'x"[..]), 0..60)) {
        let whole = decode(&[&bytes]);
        let single: Vec<&[u8]> = bytes.chunks(1).collect();
        prop_assert_eq!(decode(&single).is_ok(), whole.is_ok());
    }
}
