//! Feeds arbitrary bytes to AMQP's decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::AMQP.run(input);
});
