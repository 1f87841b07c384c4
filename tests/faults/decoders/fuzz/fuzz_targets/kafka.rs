//! Feeds arbitrary bytes to Kafka's decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::KAFKA.run(input);
});
