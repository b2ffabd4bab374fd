//! Tests of root CAs that an operator imports (docs/operate/keys.md). A root CA may have any kind of key
//! that peers accept. If peers would refuse a root CA, the import is refused with the reason,
//! before anything changes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keyhole_proto::v1;
use keyhole_wire::seal::InputPurpose;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, GeneralSubtree, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256,
    PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, PKCS_ED25519, PKCS_RSA_SHA256,
};
use tonic::{Code, Status};

use crate::support::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A root CA that became valid an hour ago, and expires in 100 days.
fn root() -> CertificateParams {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + now - DAY / 24;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + DAY * 100;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::OrganizationName, "Example");
    params
}

async fn import_ca(
    operator: &mut Operator,
    certificate: &[u8],
    key: &str,
) -> Result<v1::ClusterInfo, Status> {
    let key = Some(sealed(operator, InputPurpose::RotateCa, "CA key", key.as_bytes()).await);
    let brought = Some(v1::BroughtCa { certificate: certificate.to_vec().into(), key });
    operator.rotate_ca(v1::RotateCaRequest { brought }).await.map(tonic::Response::into_inner)
}

/// Checks promise G26 in docs/reference/guarantees.md. Several root CAs are imported, and each replaces the
/// one before it.
#[tokio::test(flavor = "multi_thread")]
async fn a_root_ca_of_each_key_type_is_imported_and_signs_for_new_nodes() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let first = manager.join("first").await;
    let kinds = [
        &PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_ECDSA_P521_SHA512,
        &PKCS_ED25519,
        &PKCS_RSA_SHA256,
    ];
    for (before, kind) in (0..).zip(kinds) {
        let key = KeyPair::generate_for(kind).unwrap();
        let certificate = root().self_signed(&key).unwrap();
        let now = import_ca(&mut operator, certificate.der(), &key.serialize_pem()).await.unwrap();
        assert_eq!((now.ca_number, &now.ca_certificate[..]), (before + 1, &certificate.der()[..]));
        // The new node trusts only the new root CA, because its join token names that CA. The first
        // node trusts only the first root CA, and accepts the manager by its cross certificates.
        manager.join("newcomer").await.dispatch(&manager).await;
        first.dispatch(&manager).await;
    }
    let own = operator.rotate_ca(v1::RotateCaRequest::default()).await.unwrap().into_inner();
    assert_eq!(own.ca_number, 6);
    manager.join("newcomer").await.dispatch(&manager).await;
    first.dispatch(&manager).await;
    let lines = manager.audit_lines();
    let rotated = lines.iter().filter(|line| line["action"] == "cluster.ca.rotate");
    assert_eq!(rotated.count(), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_ca_that_peers_would_not_trust_is_refused_with_the_reason() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let key = KeyPair::generate().unwrap();
    let pem = key.serialize_pem();
    let mut refuse = async |change: &dyn Fn(&mut CertificateParams), reason: &str| {
        let mut params = root();
        change(&mut params);
        let certificate = params.self_signed(&key).unwrap();
        let answer = import_ca(&mut operator, certificate.der(), &pem).await;
        refused(answer, Code::InvalidArgument, reason);
    };
    refuse(&|params| params.is_ca = IsCa::ExplicitNoCa, "CA:TRUE").await;
    refuse(&|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), "pathlen:0").await;
    refuse(&|params| params.key_usages = vec![KeyUsagePurpose::CrlSign], "keyCertSign").await;
    let none = KeyIdMethod::PreSpecified(Vec::new());
    refuse(&|params| params.key_identifier_method = none.clone(), "subjectKeyIdentifier").await;
    let again = DnType::CustomDnType(vec![2, 5, 4, 3]);
    refuse(&|params| params.distinguished_name.push(again.clone(), "x"), "each once at most").await;
    refuse(&|params| params.not_before += DAY, "not valid yet").await;
    // The previous root CA stays trusted for 30 days. The new root CA has to be valid for this
    // time, and for one more lifetime of a certificate. Here this lifetime is an hour.
    refuse(
        &|params| params.not_after -= DAY * 70 + DAY / 24,
        "it is valid for 29 more days, but 31 are needed",
    )
    .await;
    refuse(&|params| params.not_after -= DAY * 101, "it is valid for 0 more days").await;
    let elsewhere = GeneralSubtree::DnsName("example.org".to_owned());
    let constraints =
        NameConstraints { permitted_subtrees: vec![elsewhere], excluded_subtrees: Vec::new() };
    refuse(&|params| params.name_constraints = Some(constraints.clone()), "nameConstraints").await;
    let mut unknown = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 1, 1], vec![5, 0]);
    unknown.set_criticality(true);
    refuse(
        &|params| params.custom_extensions = vec![unknown.clone()],
        "critical extension 1.3.6.1.4.1.1.1",
    )
    .await;
    assert_eq!(status(&mut operator).await.ca_number, 0, "nothing changed");
}

async fn status(operator: &mut Operator) -> v1::ClusterInfo {
    operator.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_mismatched_or_already_trusted_ca_key_is_refused() {
    let manager = TestManager::init().await;
    let mut operator = manager.operator().await;
    let key = KeyPair::generate().unwrap();
    let other = KeyPair::generate().unwrap();
    let certificate = root().self_signed(&key).unwrap();
    let bad = Code::InvalidArgument;
    let pem = key.serialize_pem();
    let refused_key = async |operator: &mut Operator, key: &str, reason: &str| {
        let answer = import_ca(operator, certificate.der(), key).await;
        assert!(!format!("{answer:?}").contains(&pem[40..60]), "nothing of a key");
        refused(answer, bad, reason);
    };
    let pkcs8 = "openssl pkcs8 -topk8 -nodes";
    refused_key(&mut operator, "rubbish", pkcs8).await;
    refused_key(&mut operator, &pem.replace("PRIVATE", "EC PRIVATE"), pkcs8).await;
    refused_key(&mut operator, &pem.replace("PRIVATE", "ENCRYPTED PRIVATE"), pkcs8).await;
    refused_key(&mut operator, &pem.replace("MIG", "MIH"), pkcs8).await;
    refused_key(&mut operator, &format!("{}{pem}", "\n".repeat(16 << 10)), pkcs8).await;
    refused_key(&mut operator, &other.serialize_pem(), "does not match the CA's certificate").await;

    let above = root();
    let below = root().signed_by(&key, &Issuer::from_params(&above, &other)).unwrap();
    refused(import_ca(&mut operator, below.der(), &pem).await, bad, "not signed by its own key");
    refused(import_ca(&mut operator, b"rubbish", &pem).await, bad, "not an X.509 certificate");
    refused(import_ca(&mut operator, &[], &pem).await, bad, "not an X.509 certificate");
    let mut large = root();
    large.distinguished_name.push(DnType::LocalityName, "x".repeat(9000));
    let large = large.self_signed(&key).unwrap();
    refused(import_ca(&mut operator, large.der(), &pem).await, bad, "the limit is 8192");

    // First the key is sealed for another kind of request. Then no key is sent.
    let sent = async |operator: &mut Operator, key: Option<v1::SealedInput>| {
        let brought = Some(v1::BroughtCa { certificate: certificate.der().to_vec().into(), key });
        operator.rotate_ca(v1::RotateCaRequest { brought }).await
    };
    let another = sealed(&mut operator, InputPurpose::Backup, "CA key", pem.as_bytes()).await;
    refused(sent(&mut operator, Some(another)).await, Code::FailedPrecondition, "cannot decrypt");
    refused(sent(&mut operator, None).await, bad, "key was not sent");
    assert_eq!(status(&mut operator).await.ca_number, 0, "nothing changed");

    // A root CA that the cluster already trusts cannot be imported again. Another certificate with
    // the same key is refused too.
    //
    // The node below never renews its certificate, so the cluster keeps trusting previous root CAs.
    manager.join("keeps-it-up").await;
    import_ca(&mut operator, certificate.der(), &pem).await.unwrap();
    let known = "the cluster already trusts a root CA with this key";
    refused(import_ca(&mut operator, certificate.der(), &pem).await, bad, known);
    let renewed = root().self_signed(&key).unwrap();
    refused(import_ca(&mut operator, renewed.der(), &pem).await, bad, known);
    let next = root().self_signed(&other).unwrap();
    import_ca(&mut operator, next.der(), &other.serialize_pem()).await.unwrap();
    refused(import_ca(&mut operator, certificate.der(), &pem).await, bad, known);
}
