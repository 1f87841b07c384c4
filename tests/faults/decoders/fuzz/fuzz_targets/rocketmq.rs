//! Feeds arbitrary bytes to RocketMQ's decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    magnetar_test_decoders::ROCKETMQ.run(input);
});
