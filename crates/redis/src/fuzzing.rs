//! Fuzz target for requests.

use bytes::BytesMut;

use crate::{
    command,
    resp::{Decoder, Request, RequestLimits},
};

const LIMITS: RequestLimits = RequestLimits { words_max: 1000, bytes_max: 1 << 16 };

/// Decodes requests that arrive in pieces, whose size is the first byte, and parses their arguments.
///
/// # Panics
/// If the pieces give other requests than the whole input.
pub fn requests(data: &[u8]) {
    let Some((size, data)) = data.split_first() else { return };
    let whole = decode([data]);
    assert_eq!(decode(data.chunks(usize::from(*size).max(1))), whole, "pieces give other requests");
    for request in whole {
        if let Ok(spec) = command::find(&request) {
            assert!(spec.keys.positions(&request).unwrap_or_default().iter().all(|at| *at < request.len()));
        }
    }
}

/// Returns the first inputs for [`requests`].
pub fn requests_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 5] = [
        b"\x05*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n*2\r\n$3\r\nGET\r\n$1\r\na\r\n",
        b"\xffSET a \"b\\x41\" EX 10 NX GET\r\nHSET h f 'it\\'s'\r\nEXPIRE h 5 XX\r\n",
        b"\x01SCAN 0 MATCH user:[a-z]* COUNT 5 TYPE string\r\nCONFIG GET max*\r\nSINTERCARD 2 a b LIMIT 3\r\n",
        b"\x10*1\r\n$4\r\nINFO\r\n*0\r\n\r\nSETRANGE a 3 x\r\nINCRBYFLOAT a 1e3\r\nSPOP s 5\r\n",
        b"\x08RPUSH q a b\r\nLPOP q 2\r\nLMOVE q p LEFT RIGHT\r\nBLPOP q p 1.5\r\nZADD z GT CH 1.5 a\r\n\
          ZRANGE z (1 +inf BYSCORE LIMIT 0 5 WITHSCORES\r\nZRANGE z [a + BYLEX REV\r\nZPOPMIN z 3\r\n",
    ];
    seeds.map(<[u8]>::to_vec).into()
}

/// Returns the requests before the first error.
fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<Request> {
    let (mut decoder, mut input, mut requests) = (Decoder::new(LIMITS), BytesMut::new(), Vec::new());
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(_) => return requests,
            }
        }
    }
    requests
}
