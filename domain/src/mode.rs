//! File modes of grants: permission bits, written in octal.

use std::fmt;
use std::str::FromStr;

/// Permission bits from `0` to `0777`. Setuid, setgid and sticky bits cannot be expressed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileMode(u16);

/// Why a text or number is refused as a mode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModeError {
    #[error(
        "mode {text:?} is not octal permission bits from 0 to 0777 (440 and 0440 both mean r--r-----)"
    )]
    NotPermissions { text: String },
    /// The text may be a decimal number. `service inspect` and Docker's API show modes in decimal,
    /// so an operator may have copied the number from there.
    #[error("{}", ambiguous_message(text, *octal, *decimal))]
    Ambiguous { text: String, octal: Option<FileMode>, decimal: FileMode },
}

fn ambiguous_message(text: &str, octal: Option<FileMode>, decimal: FileMode) -> String {
    match octal {
        Some(octal) => format!(
            "mode {text} is {octal} in octal, but 'service inspect' shows {decimal} as {text}; write mode={decimal} or \
             mode={octal}"
        ),
        None => format!(
            "mode {text} is not octal; 'service inspect' shows {decimal} as {text}; write mode={decimal}"
        ),
    }
}

impl FileMode {
    /// The mode of a grant that sets no mode.
    pub const DEFAULT: Self = Self(0o444);

    pub fn new(bits: u32) -> Result<Self, ModeError> {
        match u16::try_from(bits) {
            Ok(bits) if bits <= 0o777 => Ok(Self(bits)),
            _ => Err(ModeError::NotPermissions { text: format!("{bits:o}") }),
        }
    }

    pub fn bits(self) -> u16 {
        self.0
    }

    /// Whether the owner can read the file, and has every permission that group and others have.
    fn is_plausible(self) -> bool {
        let owner = self.0 >> 6;
        let group = self.0 >> 3 & 7;
        let others = self.0 & 7;
        owner & 4 != 0 && (group | others) & !owner == 0
    }
}

impl FromStr for FileMode {
    type Err = ModeError;

    /// Parses an octal number: `0440`, `0o440` or `440`.
    ///
    /// `service inspect` shows modes as decimal numbers, as Docker does: 0400 is shown as 256. An
    /// operator may copy this number and write `mode=256`. The octal mode 0256 would let other
    /// users read the file.
    ///
    /// So a number without a leading 0 is accepted only if it is plausible as octal: the owner can
    /// read the file, and has every permission that group and others have.
    fn from_str(text: &str) -> Result<Self, ModeError> {
        let error = || ModeError::NotPermissions { text: text.chars().take(32).collect() };
        let digits = text.trim_prefix("0o");
        // `from_str_radix` would also accept a sign, as in `+440`.
        if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
            return Err(error());
        }
        let parse = |radix| u32::from_str_radix(digits, radix).ok().and_then(|n| Self::new(n).ok());
        let octal = parse(8);
        if text.starts_with('0') || octal.is_some_and(Self::is_plausible) {
            return octal.ok_or_else(error);
        }
        let decimal = parse(10).ok_or_else(error)?;
        Err(ModeError::Ambiguous { text: text.to_owned(), octal, decimal })
    }
}

impl fmt::Display for FileMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04o}", self.0)
    }
}

impl fmt::Debug for FileMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_with_or_without_zero() {
        for (text, bits) in [
            ("440", 0o440),
            ("0440", 0o440),
            ("0o440", 0o440),
            ("0", 0),
            ("0777", 0o777),
            ("755", 0o755),
            ("0256", 0o256),
        ] {
            assert_eq!(text.parse::<FileMode>().unwrap().bits(), bits, "{text}");
        }
        assert_eq!("0777".parse::<FileMode>().unwrap().to_string(), "0777");
    }

    #[test]
    fn bits_above_0777_and_malformed_modes_are_rejected() {
        for text in ["", "1000", "4755", "0888", "0o", "0o8", "+440", "-1", "rwx", "99999999999999"]
        {
            let error = text.parse::<FileMode>().unwrap_err();
            assert!(matches!(error, ModeError::NotPermissions { .. }), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_decimal_number_is_never_read_as_a_wider_octal_one() {
        for mode in 0..=0o777 {
            let mode = FileMode::new(mode).unwrap();
            if let Ok(read) = mode.bits().to_string().parse::<FileMode>() {
                assert!(read.is_plausible() || read == FileMode(0), "{mode} became {read}");
            }
        }
        let error = |text: &str| text.parse::<FileMode>().unwrap_err().to_string();
        for (text, octal, decimal) in
            [("256", "0256", "0400"), ("416", "0416", "0640"), ("420", "0420", "0644")]
        {
            let error = error(text);
            assert!(error.contains(octal) && error.contains(decimal), "{error}");
        }
        assert_eq!(
            error("288"),
            "mode 288 is not octal; 'service inspect' shows 0440 as 288; write mode=0440"
        );
    }
}
