package connection

// frameCounter counts the frames in one direction of a RESP2 stream. A frame is a whole command or reply.
// The counter finds only their boundaries, and leaves decoding and validation to go-redis.
type frameCounter struct {
	count int64 // the complete frames so far

	values   int  // how many values the current frame still needs; 0 between frames
	payload  int  // the remaining bytes of a bulk string, including its line break
	kind     byte // the first byte of the current line; 0 between lines
	length   int  // the number on that line so far
	negative bool // the number is negative, which means nil
}

// isBetweenFrames reports whether the stream so far consists of whole frames.
func (f *frameCounter) isBetweenFrames() bool { return f.values == 0 }

// scan consumes data until the count reaches limit, and returns the number of bytes consumed.
func (f *frameCounter) scan(data []byte, limit int64) (n int) {
	for n < len(data) && f.count < limit {
		if f.payload > 0 {
			n += f.skipPayload(len(data) - n)
			continue
		}

		// Every line is scanned as if it held a length. endLine ignores the result for the kinds that do not.
		switch b := data[n]; {
		case f.kind == 0:
			f.beginLine(b)
		case b == '\n':
			f.endLine()
		case b == '-':
			f.negative = true
		case '0' <= b && b <= '9':
			f.length = 10*f.length + int(b-'0')
		}
		n++
	}
	return n
}

func (f *frameCounter) skipPayload(available int) (skipped int) {
	skipped = min(f.payload, available)
	f.payload -= skipped
	if f.payload == 0 {
		f.endValue()
	}
	return skipped
}

func (f *frameCounter) beginLine(kind byte) {
	if f.isBetweenFrames() {
		f.values = 1
	}
	f.kind = kind
	f.length = 0
	f.negative = false
}

func (f *frameCounter) endLine() {
	switch {
	case f.kind == '$' && !f.negative:
		f.payload = f.length + len("\r\n")
	case f.kind == '*' && !f.negative:
		f.values += f.length // The array's elements take its place.
		f.endValue()
	default:
		f.endValue()
	}
	f.kind = 0
}

func (f *frameCounter) endValue() {
	f.values--
	if f.values == 0 {
		f.count++
	}
}
