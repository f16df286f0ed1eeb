package benchrun

import (
	"context"
	"encoding/json"
	"errors"
	"time"
)

// QuietRedsync names redsync on go-redis clients that send no optional commands when they connect.
const QuietRedsync = "redsync without greetings"

// workFirst loads the client's scripts on the servers, and sends a message. After the next message, it locks and
// unlocks with a new client, and sends how long the lock took. That client then stays idle until the process is killed.
func (t Task) workFirst(ctx context.Context, in *json.Decoder, out *json.Encoder) error {
	secure := t.tlsConfig()
	if err := t.loadScripts(ctx); err != nil {
		return err
	}
	if err := errors.Join(out.Encode("warm"), in.Decode(new(string))); err != nil {
		return err
	}

	began := time.Now()
	lock, err := t.openProcess(secure)
	if err != nil {
		return err
	}
	lease, err := lock(ctx, "orders/first")
	if err != nil {
		return err
	}
	took := time.Since(began)

	if err := errors.Join(lease.Unlock(ctx), out.Encode(took)); err != nil {
		return err
	}
	_ = in.Decode(new(string))
	return nil
}

// loadScripts does what earlier processes would have done. It leaves no client that still sends anything.
func (t Task) loadScripts(ctx context.Context) error {
	if t.isRedsync() {
		lock, err := t.openRedsyncProcess(t.tlsConfig())
		if err != nil {
			return err
		}
		return lockOnce(ctx, lock, "orders/earlier", 0)
	}

	locker, err := t.dial(t.tlsConfig())
	if err != nil {
		return err
	}
	defer locker.Close()
	if err := Retry(ctx, locker.SkipRestartWait); err != nil {
		return err
	}
	lease, err := locker.Lock(ctx, "orders/earlier")
	if err != nil {
		return err
	}
	return errors.Join(lease.Extend(ctx), lease.Unlock(ctx))
}
