//! Fuzz targets for every parser of external input in this crate.

use berth_fuzz::Fuzz;
use berth_wire::channel::{ChannelError, Endpoint};
use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use berth_wire::frame::{FrameDecoder, FrameError, frame};
use berth_wire::hello::{self, Hello};
use berth_wire::record::{RecordEncoder, RecordError, RecordReader, Stream};

#[test]
fn arbitrary_frames_never_exceed_size_limit() {
    const LIMIT: usize = 64 << 20;
    let seeds = [frame(b"payload").to_vec(), [frame(b""), frame(&[7; 1000])].concat()];
    // Set a memory budget far below `LIMIT`, so that the test fails if a false length prefix makes
    // the decoder allocate a maximum-size frame. The budget covers the input plus one ordinary
    // frame.
    let fuzz = Fuzz::new(seeds).with_memory(2 << 20, 8);
    fuzz.run(|input| -> Result<(), FrameError> {
        let mut decoder = FrameDecoder::new(LIMIT);
        for piece in input.chunks(1 + input.len() / 3) {
            decoder.push(piece);
            while let Some(payload) = decoder.next()? {
                assert!(payload.len() <= LIMIT);
            }
        }
        Ok(())
    });
}

#[test]
fn arbitrary_envelopes_do_not_panic() {
    let format = Format(0x0701);
    let seeds = [1, 2, 3].map(|version| envelope::seal(format, version, b"payload"));
    Fuzz::new(seeds)
        .with_memory(1024, 0)
        .run(|input| envelope::open(format, 1..=3, input).map(drop));
}

fn our_hello() -> Hello {
    Hello {
        protocol_min: 1,
        protocol_max: 300,
        build: "0.1.0".to_owned(),
        features: vec!["first".to_owned(), "second".to_owned()],
    }
}

#[test]
fn arbitrary_hello_messages_do_not_panic() {
    let ours = our_hello();
    Fuzz::new([codec::encode(&ours)]).run(|input| {
        let theirs: Hello = codec::decode(input, 16 << 10).map_err(|error| error.to_string())?;
        hello::agree(&ours, &theirs).map_err(|error| error.to_string())
    });
}

/// The memory that a false length prefix makes the decoder allocate must depend on the input's
/// size, not on the much larger message size limit.
#[test]
fn corrupted_long_messages_do_not_cause_large_allocations() {
    let long = vec!["text".repeat(1000); 20];
    let fuzz = Fuzz::new([codec::encode(&long)]).with_memory(5 << 20, 16);
    fuzz.run(|input| codec::decode::<Vec<String>>(input, 16 << 20));
}

const NONCE: u64 = 7;

/// Records the bytes that the host and the guest send in a short session. The host sends the
/// messages if `host_sends` is set, otherwise the guest does.
fn conversation(host_sends: bool) -> (Vec<u8>, Vec<u8>) {
    let (mut host, mut guest) = (Endpoint::host(1..=1), Endpoint::guest(1..=1));
    let (mut from_host, mut from_guest) = (Vec::new(), Vec::new());
    host.reconnected(NONCE);
    for round in 0..3 {
        let bytes = drain_outgoing(&mut host);
        guest.receive(&bytes).expect("the guest accepts a valid host stream");
        from_host.extend(bytes);
        let bytes = drain_outgoing(&mut guest);
        host.receive(&bytes).expect("the host accepts a valid guest stream");
        from_guest.extend(bytes);
        while host.pop().is_some() || guest.pop().is_some() {}
        if round == 0 {
            let sender = if host_sends { &mut host } else { &mut guest };
            sender.send(b"a short message").expect("room in the window");
            sender.send(&[1; 40_000]).expect("room in the window");
        }
    }
    (from_host, from_guest)
}

fn drain_outgoing(endpoint: &mut Endpoint) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let outgoing = endpoint.outgoing().to_vec();
        if outgoing.is_empty() {
            return bytes;
        }
        endpoint.written(outgoing.len());
        bytes.extend(outgoing);
    }
}

/// Feeds `input` to the endpoint in chunks, and discards its messages and output.
fn feed(endpoint: &mut Endpoint, input: &[u8]) -> Result<(), ChannelError> {
    for piece in input.chunks(10_000) {
        endpoint.receive(piece)?;
        while endpoint.pop().is_some() {}
        drain_outgoing(endpoint);
    }
    Ok(())
}

/// Fuzzes the host's channel endpoint, whose input comes from an untrusted guest.
#[test]
fn arbitrary_input_does_not_panic_host_channel_endpoint() {
    let (_, from_guest) = conversation(false);
    Fuzz::new([from_guest]).with_memory(1 << 20, 4).run(|input| {
        let mut host = Endpoint::host(1..=1);
        host.reconnected(NONCE);
        feed(&mut host, input)
    });
}

/// Fuzzes the decoding of a guest channel's saved state, which the destination host of a migration
/// receives from the source host.
#[test]
fn restoring_arbitrary_channel_state_does_not_panic() {
    let (_, from_guest) = conversation(false);
    let mut source = Endpoint::host(1..=1);
    source.reconnected(NONCE);
    feed(&mut source, &from_guest).unwrap();
    source.send(b"not taken yet").unwrap();
    Fuzz::new([source.save().unwrap()]).run(|input| {
        let mut host = Endpoint::host(1..=1).restore(input).ok_or("it is no endpoint")?;
        host.reconnected(NONCE);
        // Ignore errors: the fuzzed channel state may be inconsistent with the recorded bytes from
        // the guest. Only a panic fails the test.
        let _verdict = feed(&mut host, &from_guest);
        drain_outgoing(&mut host);
        Ok::<(), &str>(())
    });
}

#[test]
fn arbitrary_input_does_not_panic_guest_channel_endpoint() {
    let (from_host, _) = conversation(true);
    Fuzz::new([from_host]).with_memory(1 << 20, 4).run(|input| {
        let mut guest = Endpoint::guest(1..=1);
        feed(&mut guest, input)
    });
}

/// Fuzzes the output log records, which the guest writes and the node reads.
#[test]
fn arbitrary_output_log_records_do_not_panic() {
    let (mut encoder, mut log) = (RecordEncoder::default(), Vec::new());
    encoder.encode(Stream::Stdout, 1, b"out\n", &mut log);
    encoder.encode(Stream::Stderr, 2, &[b'e'; 300], &mut log);
    encoder.encode(Stream::Exit, 3, b"", &mut log);
    Fuzz::new([log]).run(|input| -> Result<(), RecordError> {
        let mut reader = RecordReader::starting_at(0);
        for piece in input.chunks(1 + input.len() / 2) {
            reader.push(piece);
            while reader.next()?.is_some() {}
        }
        while reader.last()?.is_some() {}
        Ok(())
    });
}

#[cfg(feature = "tls")]
mod certificates {
    use super::Fuzz;
    use base64::Engine as _;
    use base64::prelude::BASE64_STANDARD;
    use berth_wire::identity::{Identity, IdentityError, Peer, Role};
    use berth_wire::pki::{self, Authority, PkiError};
    use berth_wire::tls::{Pin, Trust};
    use rcgen::{CertificateParams, DnType, KeyPair, KeyUsagePurpose, SigningKey as _};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;
    use x509_parser::prelude::{FromDer as _, X509CertificationRequest};

    const WORDS: [&str; 6] = ["berth://", "berth://cell/node/h1", "/", "%2f", "scheduler", "\0"];

    fn identity() -> Identity {
        Identity::new("cell", Role::Node, "h1")
    }

    #[test]
    fn arbitrary_certificates_do_not_panic() {
        let directory = tempfile::tempdir().expect("a directory for an authority");
        let authority = Authority::create("cell", directory.path()).expect("an authority");
        let (pem, _) = authority
            .issue(&identity(), &["localhost", "127.0.0.1"])
            .expect("the CA issues a certificate");
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).expect("one certificate");
        let fuzz = Fuzz::new([certificate.to_vec()]).with_words(&WORDS);
        fuzz.run(|input| Peer::from_certificate(&CertificateDer::from(input)));
    }

    #[test]
    fn arbitrary_identity_uris_parse_only_in_canonical_form() {
        let fuzz = Fuzz::new([identity().to_string().into_bytes()]).with_words(&WORDS);
        fuzz.run(|input| -> Result<(), IdentityError> {
            let text = String::from_utf8_lossy(input);
            let found: Identity = text.parse()?;
            assert_eq!(found.to_string(), text, "an identity must have only one text form");
            Ok(())
        });
    }

    /// Fuzzes the CA bundle that a joining machine receives from an unverified server.
    #[test]
    fn arbitrary_ca_bundles_do_not_panic() {
        let directory = tempfile::tempdir().expect("a directory for an authority");
        let authority = Authority::create("cell", directory.path()).expect("an authority");
        let pem = authority.certificate_pem();
        let own = CertificateDer::from_pem_slice(pem.as_bytes()).expect("one certificate");
        let seeds = [pem.to_owned(), [pem, pem].concat()].map(String::into_bytes);
        let words = ["-----", "-----BEGIN CERTIFICATE-----", "\n", "=", "X509 CRL"];
        Fuzz::new(seeds).with_words(&words).run(|input| {
            // Pass the digest of the input's own first certificate as the expected digest, so that
            // fuzzing reaches the code after the digest comparison.
            let first = CertificateDer::from_pem_slice(input);
            Trust::pinned(input, Pin::of(first.as_ref().unwrap_or(&own)))
        });
    }

    /// Signs a joining machine's certificate request, and asserts that the certificate has the
    /// identity passed to the CA, regardless of the request's content.
    fn sign(authority: &Authority, request: &str) -> Result<(), PkiError> {
        let pem = authority.sign(&identity(), &["localhost"], request)?;
        let issued = CertificateDer::from_pem_slice(pem.as_bytes()).expect("one certificate");
        let named = Peer::from_certificate(&issued).map(|peer| peer.identity);
        assert_eq!(named, Ok(identity()));
        Ok(())
    }

    #[test]
    fn arbitrary_signing_requests_cannot_choose_certificate_identity() {
        let directory = tempfile::tempdir().expect("a directory for an authority");
        let authority = Authority::create("cell", directory.path()).expect("an authority");
        let (request, _) = pki::request().expect("a request");
        Fuzz::new([request.into_bytes()])
            .with_words(&["-----", "BEGIN", "\n", ": ", "="])
            .run(|input| sign(&authority, &String::from_utf8_lossy(input)));
    }

    /// Fuzzes certificate signing requests that have a valid signature. A real requester holds the
    /// private key and can sign any content, so the test signs each fuzzed input.
    #[test]
    fn validly_signed_requests_cannot_choose_certificate_identity() {
        let directory = tempfile::tempdir().expect("a directory for an authority");
        let authority = Authority::create("cell", directory.path()).expect("an authority");
        let key = KeyPair::generate().expect("a key");
        let names = ["h1", "192.0.2.1", "a@example"].map(str::to_owned);
        let mut params = CertificateParams::new(names).expect("names");
        params.distinguished_name.push(DnType::CommonName, "h1");
        params.key_usages.push(KeyUsagePurpose::KeyCertSign);
        let request = params.serialize_request(&key).expect("a request");
        let (_, parsed) =
            X509CertificationRequest::from_der(request.der()).expect("the request parses");
        let content = parsed.certification_request_info.raw.to_vec();
        Fuzz::new([content]).with_words(&WORDS).run(|input| {
            let signature = key.sign(input).expect("a signature");
            let bits = tagged(3, &[&[0], &signature[..]].concat());
            let der = tagged(0x30, &[input, &ECDSA_WITH_SHA256, &bits].concat());
            let text = BASE64_STANDARD.encode(der);
            let (begin, end) = ("-----BEGIN", "-----END");
            let kind = "CERTIFICATE REQUEST-----";
            sign(&authority, &format!("{begin} {kind}\n{text}\n{end} {kind}\n"))
        });
    }

    /// DER encoding of the ecdsa-with-SHA256 algorithm identifier.
    const ECDSA_WITH_SHA256: [u8; 12] = [0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];

    /// Encodes `content` as a DER tag-length-value element.
    fn tagged(tag: u8, content: &[u8]) -> Vec<u8> {
        let length = content.len().to_be_bytes();
        let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];
        let mut head = vec![tag];
        match length {
            [] => head.push(0),
            [short] if *short < 0x80 => head.push(*short),
            long => {
                head.push(0x80 | long.len() as u8);
                head.extend(long);
            }
        }
        [&head, content].concat()
    }
}
