//! Loads the node's certificates.

use coracle::{
    Builder,
    transport::{
        Address,
        tls::{Tls, TlsFiles},
    },
};

use super::next_steps;
use crate::{
    common::exit::{Code, Failure, Outcome},
    serve::args::ServeArgs,
};

/// Adds the configured certificates to the node, and to the client ports if they use TLS.
pub(super) fn load(
    args: &ServeArgs,
    builder: Builder,
    mut server: coracle_service::Builder,
) -> Outcome<(Builder, coracle_service::Builder)> {
    let (Some(ca), Some(certificate), Some(key)) = (&args.tls.tls_ca, &args.tls.tls_cert, &args.tls.tls_key) else {
        return Ok((builder, server));
    };
    if !args.tls.api_tls && !args.addresses.iter().chain(&args.peers).chain(&args.join).any(Address::is_tls) {
        let failure = Failure::new(Code::Usage, "TLS certificates were given, but no address uses TLS");
        let text =
            "For peer TLS, end addresses with /tls, as in /ip4/10.0.0.1/tcp/9490/tls. For client TLS, add --api-tls:";
        return Err(failure.steps(text, [next_steps::with_switch(args, "api-tls")]));
    }
    let files = TlsFiles { ca: ca.clone(), certificate: certificate.clone(), key: key.clone() };
    let tls = Tls::load(&files).map_err(|error| {
        let address = args.addresses.first().map(ToString::to_string).unwrap_or_default();
        let (text, commands) = next_steps::certificate(&address, args);
        Failure::new(Code::Configuration, error.to_string()).steps(&text, commands)
    })?;
    if args.tls.api_tls {
        server = server.tls(tls.clone()).client_cert_auth(args.tls.client_cert_auth);
    }
    Ok((builder.tls(tls), server))
}
