//! Feeds arbitrary bytes to Pulsar's decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::PULSAR.run(input);
});
