//! The released API names types of older versions of rand and postcard. These convert to them.

use postcard::{DecodeError, DeserializerError};
use rand::Rng as _;

/// rand's secure generator, for the distributions of rand 0.9.
pub(crate) struct SecureRng;

impl rand09::RngCore for SecureRng {
    fn next_u32(&mut self) -> u32 {
        rand::rng().next_u32()
    }

    fn next_u64(&mut self) -> u64 {
        rand::rng().next_u64()
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        rand::rng().fill_bytes(bytes);
    }
}

/// The error that postcard 1 reports for the same input.
#[must_use]
pub fn decode_error<Pop, Finalize>(error: DeserializerError<Pop, Finalize>) -> postcard1::Error {
    use postcard1::Error as Released;
    match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => Released::DeserializeUnexpectedEnd,
        DeserializerError::Decode(DecodeError::BadVarint) => Released::DeserializeBadVarint,
        DeserializerError::Decode(DecodeError::BadBool) => Released::DeserializeBadBool,
        DeserializerError::Decode(DecodeError::BadOption) => Released::DeserializeBadOption,
        DeserializerError::Decode(DecodeError::BadUtf8) => Released::DeserializeBadUtf8,
        DeserializerError::Decode(DecodeError::BadChar) => Released::DeserializeBadChar,
        DeserializerError::Custom(_) => Released::SerdeDeCustom,
        _ => Released::WontImplement,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_input_gives_the_released_errors() {
        type Message<'a> = (u16, bool, Option<u8>, &'a str, Result<(), ()>);
        for bytes in [&[][..], &[0xff; 4], &[1, 2], &[1, 1, 2], &[1, 1, 0, 1, 0xff], &[1, 1, 0, 0, 2]] {
            let released = postcard1::from_bytes::<Message>(bytes).unwrap_err();
            assert_eq!(decode_error(postcard::from_bytes::<Message>(bytes).unwrap_err()), released, "{bytes:?}");
        }
    }
}
