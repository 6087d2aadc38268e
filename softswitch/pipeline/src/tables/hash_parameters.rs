//! A control plane's changes to the hashes that have parameters: custom CRCs and the Toeplitz hash. A calculation is
//! BMv2's name for one hash of a program, with its algorithm and its input fields.

use super::Dataplane;
use crate::error::TableError;
use crate::hashes::{CrcParams, HashState};

fn bad_hash(calculation: &str, what: &'static str) -> TableError {
    TableError::BadHash { name: calculation.to_owned(), what }
}

impl Dataplane {
    fn hash_state(&self, calculation: &str) -> Result<&HashState, TableError> {
        let index = self.program.calc_names.iter().position(|name| name == calculation);
        let state = index.and_then(|index| self.hash_states.get(index));
        state.ok_or_else(|| bad_hash(calculation, "there is no such calculation"))
    }

    /// Sets the parameters of a calculation by its name in the JSON. It must use `crc8_custom`, `crc16_custom`,
    /// `crc32_custom` or `crc64_custom`. BMv2 offers this as `set_crc16_parameters` and `set_crc32_parameters`.
    ///
    /// # Errors
    /// There is no such calculation, it is not a custom CRC, or a parameter exceeds the width of the CRC.
    pub fn set_crc(&self, calculation: &str, params: CrcParams) -> Result<(), TableError> {
        if !self.hash_state(calculation)?.set_crc(params) {
            return Err(bad_hash(calculation, "it is not a custom CRC, or a parameter exceeds its width"));
        }
        Ok(())
    }

    /// Sets the key of a calculation by its name in the JSON. It must use `toeplitz`.
    ///
    /// # Errors
    /// There is no such calculation, it is not a Toeplitz hash, or the key is not one or more words of four bytes.
    pub fn set_toeplitz_key(&self, calculation: &str, key: &[u8]) -> Result<(), TableError> {
        if !self.hash_state(calculation)?.set_key(key) {
            let what = "it is not a Toeplitz hash, or the key is not one or more words of four bytes";
            return Err(bad_hash(calculation, what));
        }
        Ok(())
    }
}
