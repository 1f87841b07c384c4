//! Feeds arbitrary bytes to OpenWire's decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::OPENWIRE.run(input);
});
