package main

import (
	"context"
	"net/http"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

// Deduplication drops no new message, although this client sends its sequence ids out of order, and the broker is killed.
func deduplication(b *broker) {
	const total = 4000
	kinds := map[string]pulsar.ProducerOptions{
		"unbatched": {DisableBatching: true},
		"batched":   {},
		"by-key":    {BatcherBuilderType: pulsar.KeyBasedBatchBuilder},
	}
	producers := map[string]pulsar.Producer{}
	for kind, options := range kinds {
		options.Topic, options.SendTimeout = topic(kind), -1
		b.consumer(options.Topic, pulsar.Exclusive).Close()
		url := b.httpURL + "/admin/v2/" + strings.Replace(options.Topic, "://", "/", 1) + "/deduplicationEnabled"
		equal("setting the policy", 204, must(http.Post(url, "application/json", strings.NewReader("true"))).StatusCode)
		producers[kind] = must(b.client.CreateProducer(options))
	}
	for _, producer := range producers {
		sendConcurrently(producer, numbered(0, total/2))
	}
	kill()
	expected := numbered(0, total)
	sort.Strings(expected)
	for kind, producer := range producers {
		sendConcurrently(producer, numbered(total/2, total))
		send(producer, []string{"end"})
		consumer := b.consumer(producer.Topic(), pulsar.Exclusive)
		var texts []string
		for text := string(next(consumer).Payload()); text != "end"; text = string(next(consumer).Payload()) {
			texts = append(texts, text)
		}
		sort.Strings(texts)
		equal(kind+": the number of messages", total, len(texts))
		equal(kind, expected, texts)
	}
}

// Sends from eight goroutines and waits for the receipts. Every tenth message is delayed, so it overtakes the pending batch.
func sendConcurrently(producer pulsar.Producer, texts []string) {
	var receipts sync.WaitGroup
	receipts.Add(len(texts))
	for first := 0; first < 8; first++ {
		go func(first int) {
			for i := first; i < len(texts); i += 8 {
				message := &pulsar.ProducerMessage{Payload: []byte(texts[i]), Key: texts[i%3]}
				if i%10 == 9 {
					message.DeliverAfter = time.Millisecond
				}
				producer.SendAsync(context.Background(), message, func(_ pulsar.MessageID, _ *pulsar.ProducerMessage, err error) {
					check(err)
					receipts.Done()
				})
			}
		}(first)
	}
	receipts.Wait()
}
