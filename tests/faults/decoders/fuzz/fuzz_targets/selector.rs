//! Feeds arbitrary bytes to the parser and the evaluator of selectors.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::SELECTOR.run(input);
});
