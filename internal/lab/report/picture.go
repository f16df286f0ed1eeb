package report

import (
	"fmt"
	"html"
	"io"
	"strings"
	"unicode/utf8"
)

// Picture stacks the charts of some blocks in one SVG image. Each block must have a chart.
type Picture struct {
	Title  string
	Blocks []Block
	Narrow bool // draws it at the width of a phone, where it would otherwise be unreadable
}

// Write writes the picture as a self-contained SVG file.
func (p *Picture) Write(w io.Writer) error {
	s := sheet{width: wide.width}
	if p.Narrow {
		s.width = narrow.width
	}

	s.paragraph("heading", 18, p.Title)
	for _, b := range p.Blocks {
		d := b.Chart.draw(canvas{width: s.width})
		s.y += 10
		s.paragraph("heading", 15, b.Heading)
		s.paragraph("", 13, b.Text)
		s.legend(d.Legend)
		fmt.Fprintf(&s, `<g transform="translate(0 %d)">%s</g>`, s.y+6, d)
		s.y += 6 + d.height
	}

	const margin = 16
	_, err := fmt.Fprintf(w, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %[1]d %[2]d" width="%[1]d" height="%[2]d" role="img" aria-label="%[3]s">`+
		`<style>%[4]s</style><rect class="ground" width="%[1]d" height="%[2]d"/><g transform="translate(%[5]d %[5]d)">%[6]s</g></svg>`+"\n",
		s.width+2*margin, s.y+2*margin, html.EscapeString(p.Title), pageStyle, margin, &s)
	return err
}

// sheet is the content of a picture, which is laid out from top to bottom.
type sheet struct {
	strings.Builder
	width, y int
}

// paragraph wraps text, which SVG cannot do by itself.
func (s *sheet) paragraph(class string, size int, text string) {
	for _, line := range wrap(text, size, s.width) {
		s.y += size * 4 / 3
		fmt.Fprintf(s, `<text class="%s" y="%d" font-size="%d">%s</text>`, class, s.y-size/3, size, html.EscapeString(line))
	}
}

func (s *sheet) legend(keys []key) {
	const size, swatch, gap = 12, 16, 10
	x := s.width // The first key starts a line.
	for _, k := range keys {
		width := swatch + widthOf(k.Name, size)
		if x+width > s.width {
			x = 0
			s.y += 20
		}
		fmt.Fprintf(s, `<rect class="%s" x="%d" y="%d" width="11" height="11"/>`, k.Class, x, s.y-10)
		for i, line := range wrap(k.Name, size, s.width-swatch) {
			if i > 0 {
				s.y += size * 4 / 3
			}
			fmt.Fprintf(s, `<text x="%d" y="%d">%s</text>`, x+swatch, s.y, html.EscapeString(line))
		}
		x += width + gap
	}
}

// wrap splits text into lines that fit a width.
func wrap(text string, size, width int) []string {
	columns := width * 100 / (size * characterWidth)
	return breakLines(text, columns, columns)
}

// characterWidth is the usual width of a character, which may be bold, in percent of the font's size.
const characterWidth = 61

// widthOf estimates the width of text in a font of the given size.
func widthOf(text string, size int) int {
	return utf8.RuneCountInString(text) * size * characterWidth / 100
}
