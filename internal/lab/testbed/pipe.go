package testbed

import (
	"encoding/json"
	"io"
	"sync"
)

// Pipe carries JSON messages between a worker and the process that started it. A worker makes one
// from os.Stdin and os.Stdout. Send is safe for concurrent use.
type Pipe struct {
	in  *json.Decoder
	mu  sync.Mutex // held while a message is written
	out *json.Encoder
}

// NewPipe returns a pipe that reads from in and writes to out.
func NewPipe(in io.Reader, out io.Writer) *Pipe {
	return &Pipe{in: json.NewDecoder(in), out: json.NewEncoder(out)}
}

// Send writes one message.
func (p *Pipe) Send(message any) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.out.Encode(message)
}

// Receive reads the next message. If the other side has exited, it returns io.EOF, or
// io.ErrUnexpectedEOF in the middle of a message.
func (p *Pipe) Receive(message any) error { return p.in.Decode(message) }
