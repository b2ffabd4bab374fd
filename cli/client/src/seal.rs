//! Seals values. A sealed value is encrypted so that only one manager can read it.

use keyhole_domain::ClusterId;
use keyhole_proto::v1;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_wire::seal::{
    InputPurpose, Protocol, ReceiverPublicKey, SealError, SealInfo, StreamSealer,
};

/// The manager process that can open the sealed values. If the connection uses TLS, the values are
/// valid only on this connection.
pub struct SealRecipient {
    key: ReceiverPublicKey,
    info: SealInfo,
}

impl SealRecipient {
    /// `exporter` binds the values to a TLS connection. It is `None` on a unix socket.
    pub fn new(key: &v1::SealKey, exporter: Option<&[u8; 32]>) -> Result<Self, Failure> {
        let unusable =
            |reason: String| Failure::new(format!("the manager's seal key is unusable: {reason}"));
        let cluster: ClusterId = key.cluster.parse().map_err(|e| unusable(format!("{e}")))?;
        let public = ReceiverPublicKey::try_from(key.public_key.as_ref())
            .map_err(|e| unusable(e.to_string()))?;
        let info = SealInfo::new(Protocol::CliToManager, &cluster, "operator", &key.manager);
        Ok(Self {
            key: public,
            info: match exporter {
                Some(exporter) => info.exporter(exporter),
                None => info,
            },
        })
    }

    /// Seals a value for one kind of request. `name` is the secret's name or id as the request
    /// gives it. For a value that is not a secret, it is a description such as `passphrase`.
    pub fn seal(
        &self,
        purpose: InputPurpose,
        name: &str,
        value: &SecretBytes,
    ) -> Result<v1::SealedInput, Failure> {
        self.sequence(purpose).seal(name, value)
    }

    /// Starts a sequence for the values of one request. The request must list them in the order
    /// in which they were sealed.
    pub(crate) fn sequence(&self, purpose: InputPurpose) -> SealSequence<'_> {
        SealSequence { recipient: self, purpose, sealer: None }
    }
}

/// Seals several values with one key agreement.
pub(crate) struct SealSequence<'a> {
    recipient: &'a SealRecipient,
    purpose: InputPurpose,
    sealer: Option<StreamSealer>,
}

impl SealSequence<'_> {
    /// Seals the next value. `name` is as for [`SealRecipient::seal`].
    pub(crate) fn seal(
        &mut self,
        name: &str,
        value: &SecretBytes,
    ) -> Result<v1::SealedInput, Failure> {
        self.seal_next(name, value).map_err(|error| {
            let purpose = self.purpose;
            let message = match purpose {
                InputPurpose::Create
                | InputPurpose::Rotate
                | InputPurpose::Apply
                | InputPurpose::Compare => {
                    format!("secret {name}: cannot seal its value")
                }
                InputPurpose::Backup | InputPurpose::Unlock | InputPurpose::RotateCa => {
                    format!("cannot seal the {name}")
                }
            };
            Failure::new(format!("{message}: {error}"))
        })
    }

    fn seal_next(&mut self, name: &str, value: &SecretBytes) -> Result<v1::SealedInput, SealError> {
        let aad = self.purpose.aad(name);
        let SealRecipient { key, info } = self.recipient;
        // `enc` is HPKE's encapsulated key. An empty one tells the manager to continue with the
        // context of the previous value.
        let (mut sealer, enc) = match self.sealer.take() {
            Some(sealer) => (sealer, Vec::new()),
            None => StreamSealer::new(key, info)?,
        };
        let ciphertext = sealer.seal(&aad, value)?.into();
        self.sealer = Some(sealer);
        Ok(v1::SealedInput { enc: enc.into(), ciphertext })
    }
}

#[cfg(test)]
mod tests {

    use keyhole_wire::seal::{Aad, ReceiverKeyPair};

    use super::*;

    #[test]
    fn a_seal_opens_for_its_request_only() {
        let pair = ReceiverKeyPair::generate().unwrap();
        let cluster = ClusterId::from_entropy([3; 16]);
        let key = v1::SealKey {
            cluster: cluster.to_string(),
            manager: "m".into(),
            public_key: pair.public().as_bytes().to_vec().into(),
            ..Default::default()
        };
        let value = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        let recipient = SealRecipient::new(&key, None).unwrap();
        let sealed = recipient.seal(InputPurpose::Rotate, "db", &value).unwrap();
        let info = SealInfo::new(Protocol::CliToManager, &cluster, "operator", "m");
        let open = |purpose: &str, name: &str| {
            let aad = Aad::new().text(purpose).text(name);
            pair.open_one(&sealed.enc, &info, &aad, &sealed.ciphertext)
        };
        assert_eq!(open("rotate", "db").unwrap().as_slice(), b"hunter2");
        assert!(open("create", "db").is_err());
        assert!(open("rotate", "other").is_err());
    }

    #[test]
    fn several_values_share_a_key_agreement() {
        let pair = ReceiverKeyPair::generate().unwrap();
        let value = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        let key = v1::SealKey {
            cluster: ClusterId::from_entropy([3; 16]).to_string(),
            manager: "m".into(),
            public_key: pair.public().as_bytes().to_vec().into(),
            ..Default::default()
        };
        let recipient = SealRecipient::new(&key, None).unwrap();
        let mut sequence = recipient.sequence(InputPurpose::Rotate);
        let agreements =
            ["a", "b", "c"].map(|name| !sequence.seal(name, &value).unwrap().enc.is_empty());
        assert_eq!(agreements, [true, false, false]);
    }
}
