//! The words that a session has recently sent. They show whether it can have used a routine that the router did not know yet.

const BITS: usize = 4096;

/// Two generations of a Bloom filter. It may have a word that was never sent, but lacks none that was.
#[derive(Debug)]
pub(super) struct Vocabulary {
    filters: [[u64; BITS / 64]; 2],
    pub(super) generation: usize,
}

impl Default for Vocabulary {
    fn default() -> Self {
        Self {
            filters: [[0; BITS / 64]; 2],
            generation: 0,
        }
    }
}

impl Vocabulary {
    pub(super) fn add(&mut self, word: &[u8]) {
        for bit in bits(word) {
            self.filters[self.generation % 2][bit / 64] |= 1 << (bit % 64);
        }
    }

    /// Records that the session has run a text that the router has not seen.
    pub(super) fn add_all(&mut self) {
        self.filters[self.generation % 2].fill(u64::MAX);
    }

    pub(super) fn may_have(&self, word: &[u8]) -> bool {
        self.filters.iter().any(|filter| {
            bits(word)
                .iter()
                .all(|bit| filter[bit / 64] & 1 << (bit % 64) != 0)
        })
    }

    /// Forgets the words from before the previous call.
    pub(super) fn age(&mut self) {
        self.generation += 1;
        self.filters[self.generation % 2].fill(0);
    }
}

/// Hashes with one multiplication per byte, because every word of every request comes here.
fn bits(word: &[u8]) -> [usize; 2] {
    let hash = word.iter().fold(0, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    });
    [52, 40].map(|shift| (hash >> shift) as usize % BITS)
}
