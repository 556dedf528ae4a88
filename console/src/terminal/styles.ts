// Applies the styles of xterm.js as constructed style sheets, which the content security policy allows.
// scripts/build.js makes xterm.js create <adopted-style> instead of <style>.
import css from "@xterm/xterm/css/xterm.css";

class AdoptedStyle extends HTMLElement {
  private sheet = new CSSStyleSheet();

  override get textContent(): string {
    return "";
  }

  override set textContent(text: string | null) {
    this.sheet.replaceSync(text ?? "");
  }

  connectedCallback(): void {
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, this.sheet];
  }

  disconnectedCallback(): void {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => sheet !== this.sheet);
  }
}

customElements.define("adopted-style", AdoptedStyle);
document.head.appendChild(new AdoptedStyle()).textContent = css;
